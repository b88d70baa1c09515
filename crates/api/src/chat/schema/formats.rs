//! The strings of each `format`. A format that is not listed here allows any string.
//!
//! A strict schema gets what validators accept. Any other also gets what people write for such a value: a time without its zone, or
//! an address with accents. A model that may not write those would write another value, and nothing would warn.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};

use super::Steps;
use super::pattern::Pattern;

/// Without the year 0 and February 29 outside leap years, which validators refuse.
const DATE: &str = concat!(
    "(?:(?:[1-9][0-9]{3}|0[1-9][0-9]{2}|00[1-9][0-9]|000[1-9])-",
    "(?:(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30)|(?:0[13578]|1[02])-31)",
    "|(?:[0-9]{2}(?:0[48]|[2468][048]|[13579][26])|(?:0[48]|[2468][048]|[13579][26])00)-02-29)",
);
const MINUTE: &str = "(?:[01][0-9]|2[0-3]):[0-5][0-9]";
const SECOND: &str = r":[0-5][0-9](?:\.[0-9]+)?";
const OCTET: &str = "(?:25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])";
const HEX: &str = "[0-9A-Fa-f]";
const LABEL: &str = "[0-9A-Za-z](?:[0-9A-Za-z-]{0,61}[0-9A-Za-z])?";
const SCHEME: &str = "[A-Za-z][0-9A-Za-z+.-]*:";

/// The patterns for a strict schema and for any other, by the format's name.
static FORMATS: LazyLock<HashMap<(String, bool), Arc<Pattern>>> = LazyLock::new(|| {
    let mut formats = HashMap::new();
    for (name, exact, loose) in table() {
        for (is_strict, expression) in [(true, Some(exact)), (false, loose)] {
            let Some(expression) = expression else { continue };
            let pattern = Pattern::parse(&format!("^(?:{expression})$"), &mut Steps::default());
            formats.insert((name.clone(), is_strict), Arc::new(pattern.expect("the formats' patterns are supported")));
        }
    }
    formats
});

/// `None` if the format allows any string.
pub(in crate::chat) fn pattern(name: &str, is_strict: bool) -> Option<Arc<Pattern>> {
    FORMATS.get(&(name.to_owned(), is_strict)).cloned()
}

/// Each format's name, its exact expression, and its loose one.
fn table() -> Vec<(String, String, Option<String>)> {
    let zone = format!("(?:[Zz]|[+-]{MINUTE})");
    let loose_time = format!("{MINUTE}(?:{SECOND})?{zone}?");
    let ipv4 = format!(r"{OCTET}(?:\.{OCTET}){{3}}");
    let ipv6 = ipv6(&ipv4);
    let hostname = format!(r"{LABEL}(?:\.{LABEL})*");
    let atom = "[0-9A-Za-z!#$%&'*+/=?^_`{|}~-]+";
    let uuid = |version: &str, variant: &str| format!("{HEX}{{8}}-{HEX}{{4}}-{version}{HEX}{{3}}-{variant}{HEX}{{3}}-{HEX}{{12}}");

    let standard = [
        ("date", DATE.to_owned(), DATE.to_owned()),
        ("time", format!("{MINUTE}{SECOND}{zone}"), loose_time.clone()),
        ("date-time", format!("{DATE}[Tt]{MINUTE}{SECOND}{zone}"), format!("{DATE}(?:[Tt ]{loose_time})?")),
        ("duration", duration(), format!("-?{}", duration())),
        ("email", format!(r"{atom}(?:\.{atom})*@(?:{hostname}|\[{ipv4}\])"), "[^@]+@.+".to_owned()),
        ("hostname", hostname, r"\S+".to_owned()),
        ("ipv4", ipv4.clone(), ipv4.clone()),
        ("ipv6", ipv6.clone(), format!(r"{ipv6}(?:%\S+)?")),
        ("uuid", uuid(HEX, HEX), uuid(HEX, HEX)),
        ("uri", uri(&ipv6), format!("{SCHEME}.*")),
    ];
    let mut table: Vec<_> = standard.into_iter().map(|(name, exact, loose)| (name.to_owned(), exact, Some(loose))).collect();

    // The other names that pydantic generates.
    let ipv4_network = format!("{ipv4}(?:/(?:3[0-2]|[12]?[0-9]|{ipv4}))?");
    let ipv6_network = format!("{ipv6}(?:/(?:12[0-8]|1[01][0-9]|[1-9]?[0-9]))?");
    let others = [
        ("iri multi-host-uri", format!(r"{SCHEME}\S*")),
        ("idn-email name-email", "[^@]+@.+".to_owned()),
        ("idn-hostname", r"\S+".to_owned()),
        ("ipvanyaddress", format!("{ipv4}|{ipv6}")),
        ("ipvanyinterface ipvanynetwork", format!("{ipv4_network}|{ipv6_network}")),
        ("ipv4interface ipv4network", ipv4_network),
        ("ipv6interface ipv6network", ipv6_network),
    ];
    for (names, exact) in others {
        table.extend(names.split(' ').map(|name| (name.to_owned(), exact.clone(), None)));
    }
    table.extend((1..=8).map(|version| (format!("uuid{version}"), uuid(&version.to_string(), "[89ABab]"), None)));
    table
}

/// RFC 4291, section 2.2: eight groups, of which `::` stands for one or more, and an IPv4 address for the last two.
fn ipv6(ipv4: &str) -> String {
    let group = format!("{HEX}{{1,4}}");
    let mut forms = vec![format!("(?:{group}:){{6}}(?:{group}:{group}|{ipv4})")];
    for before in 0..=7_usize {
        let head = if before == 0 { "::".to_owned() } else { format!("(?:{group}:){{{before}}}:") };
        let mut tails = vec![String::new()];
        tails.extend(6_usize.checked_sub(before).map(|more| format!("(?:{group}:){{0,{more}}}{group}")));
        tails.extend(5_usize.checked_sub(before).map(|more| format!("(?:{group}:){{0,{more}}}{ipv4}")));
        forms.push(format!("{head}(?:{})", tails.join("|")));
    }
    format!("(?:{})", forms.join("|"))
}

/// ISO 8601's durations, which may skip a unit and have a fraction of a second.
fn duration() -> String {
    let seconds = r"[0-9]+(?:\.[0-9]+)?S";
    let time = format!("T(?:[0-9]+H(?:[0-9]+M)?(?:{seconds})?|[0-9]+M(?:{seconds})?|{seconds})");
    let date = "(?:[0-9]+Y(?:[0-9]+M)?(?:[0-9]+D)?|[0-9]+M(?:[0-9]+D)?|[0-9]+D)";
    format!("P(?:{date}(?:{time})?|{time}|[0-9]+W)")
}

/// RFC 3986, section 3.
fn uri(ipv6: &str) -> String {
    let character = |more: &str| format!("(?:[0-9A-Za-z._~!$&'()*+,;={more}-]|%{HEX}{{2}})");
    let (segment, query) = (character(":@"), character(":@/?"));
    let authority = format!(r"(?:{}*@)?(?:\[{ipv6}\]|{}*)(?::[0-9]*)?", character(":"), character(""));
    format!(r"{SCHEME}(?://{authority}(?:/{segment}*)*|/?(?:{segment}+(?:/{segment}*)*)?)(?:\?{query}*)?(?:#{query}*)?")
}
