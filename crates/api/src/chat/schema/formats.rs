//! The strings of each `format`. A format that is not listed here allows any string.
//!
//! A schema gets what validators accept, whether it is strict or not: a client parses the value by its format, and fails at a time
//! without its zone.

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
/// Of a second, down to nanoseconds. Without a bound, a model may write zeros until its answer is cut off.
const FRACTION: &str = r"(?:\.[0-9]{1,9})?";
const OCTET: &str = "(?:25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])";
const HEX: &str = "[0-9A-Fa-f]";
const SCHEME: &str = "[A-Za-z][0-9A-Za-z+.-]*:";
/// The members of a class: the blocks beyond ASCII that have letters. IDNA's own tables would make a grammar too large.
const NON_ASCII: &str = r"\x{a1}-\x{1fff}\x{200c}\x{200d}\x{2070}-\x{2fff}\x{3001}-\x{d7ff}\x{f900}-\x{efffd}";
/// The members of a class: RFC 3987's `ucschar`, with the few noncharacters between its planes.
const IRI_CHARACTERS: &str = r"\x{a0}-\x{d7ff}\x{f900}-\x{fdcf}\x{fdf0}-\x{ffef}\x{10000}-\x{efffd}";

/// JSON Schema's own formats, which every schema gets.
static STANDARD: LazyLock<Patterns> = LazyLock::new(|| parsed(standard()));
/// The other names that pydantic generates. Validators ignore them, so only a strict schema gets them.
static PYDANTIC: LazyLock<Patterns> = LazyLock::new(|| parsed(pydantic()));

/// By the format's name.
type Patterns = HashMap<&'static str, Arc<Pattern>>;

/// `None` if the format allows any string.
pub(in crate::chat) fn pattern(name: &str, is_strict: bool) -> Option<Arc<Pattern>> {
    match STANDARD.get(name) {
        None if is_strict => PYDANTIC.get(name).cloned(),
        standard => standard.cloned(),
    }
}

/// Each row has the names of one or more formats, and their expression.
fn parsed(table: Vec<(&'static str, String)>) -> Patterns {
    let mut patterns = HashMap::new();
    for (names, expression) in table {
        let pattern = Pattern::parse(&format!("^(?:{expression})$"), &mut Steps::default());
        let pattern = Arc::new(pattern.expect("the formats' patterns are supported"));
        patterns.extend(names.split(' ').map(|name| (name, Arc::clone(&pattern))));
    }
    patterns
}

fn standard() -> Vec<(&'static str, String)> {
    let time = format!("{MINUTE}:[0-5][0-9]{FRACTION}(?:[Zz]|[+-]{MINUTE})");
    let pointer = "(?:/(?:[^/~]|~[01])*)*";
    vec![
        ("date", DATE.to_owned()),
        ("date-time", format!("{DATE}[Tt]{time}")),
        ("time", time),
        ("duration", duration()),
        ("email", email("")),
        ("idn-email", email(NON_ASCII)),
        ("hostname", hostname("")),
        ("idn-hostname", hostname(NON_ASCII)),
        ("ipv4", ipv4()),
        ("ipv6", ipv6()),
        ("uuid", uuid(HEX, HEX)),
        ("uri", uri("", false)),
        ("uri-reference", uri("", true)),
        ("iri", uri(IRI_CHARACTERS, false)),
        ("iri-reference", uri(IRI_CHARACTERS, true)),
        ("json-pointer", pointer.to_owned()),
        ("relative-json-pointer", format!("(?:0|[1-9][0-9]*)(?:#|{pointer})")),
    ]
}

fn pydantic() -> Vec<(&'static str, String)> {
    let ipv4 = ipv4();
    let ipv6 = ipv6();
    let ipv4_network = format!("{ipv4}(?:/(?:3[0-2]|[12]?[0-9]|{ipv4}))?");
    let ipv6_network = format!("{ipv6}(?:/(?:12[0-8]|1[01][0-9]|[1-9]?[0-9]))?");
    let mut table = vec![
        ("multi-host-uri", format!(r"{SCHEME}\S*")),
        ("name-email", "[^@]+@.+".to_owned()),
        ("ipvanyaddress", format!("{ipv4}|{ipv6}")),
        ("ipvanyinterface ipvanynetwork", format!("{ipv4_network}|{ipv6_network}")),
        ("ipv4interface ipv4network", ipv4_network),
        ("ipv6interface ipv6network", ipv6_network),
    ];
    for name in ["uuid1", "uuid2", "uuid3", "uuid4", "uuid5", "uuid6", "uuid7", "uuid8"] {
        table.push((name, uuid(name.trim_start_matches("uuid"), "[89ABab]")));
    }
    table
}

fn uuid(version: &str, variant: &str) -> String {
    format!("{HEX}{{8}}-{HEX}{{4}}-{version}{HEX}{{3}}-{variant}{HEX}{{3}}-{HEX}{{12}}")
}

/// RFC 1123, section 2.1. `letters` are further members of a class.
fn hostname(letters: &str) -> String {
    let label = format!("[0-9A-Za-z{letters}](?:[0-9A-Za-z{letters}-]{{0,61}}[0-9A-Za-z{letters}])?");
    format!(r"{label}(?:\.{label})*")
}

/// RFC 5321, section 4.1.2, without quoted names. `letters` are further members of a class.
fn email(letters: &str) -> String {
    let atom = format!("[0-9A-Za-z{letters}!#$%&'*+/=?^_`{{|}}~-]+");
    format!(r"{atom}(?:\.{atom})*@(?:{}|\[{}\])", hostname(letters), ipv4())
}

fn ipv4() -> String {
    format!(r"{OCTET}(?:\.{OCTET}){{3}}")
}

/// RFC 4291, section 2.2: eight groups, of which `::` stands for one or more, and an IPv4 address for the last two.
fn ipv6() -> String {
    let ipv4 = ipv4();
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
    let seconds = format!("[0-9]+{FRACTION}S");
    let time = format!("T(?:[0-9]+H(?:[0-9]+M)?(?:{seconds})?|[0-9]+M(?:{seconds})?|{seconds})");
    let date = "(?:[0-9]+Y(?:[0-9]+M)?(?:[0-9]+D)?|[0-9]+M(?:[0-9]+D)?|[0-9]+D)";
    format!("P(?:{date}(?:{time})?|{time}|[0-9]+W)")
}

/// RFC 3986, section 3, and if it `may_be_relative` section 4.1. `letters` are further members of a class.
fn uri(letters: &str, may_be_relative: bool) -> String {
    let character = |more: &str| format!("(?:[0-9A-Za-z{letters}._~!$&'()*+,;={more}-]|%{HEX}{{2}})");
    let segment = character(":@");
    let query = character(":@/?");
    let authority = format!(r"(?:{}*@)?(?:\[{}\]|{}*)(?::[0-9]*)?", character(":"), ipv6(), character(""));

    let segments = format!("(?:/{segment}*)*");
    let rooted = format!("//{authority}{segments}|/(?:{segment}+{segments})?");
    let mut start = format!("{SCHEME}(?:{rooted}|{segment}+{segments})?");
    if may_be_relative {
        // A colon in the first segment would end a scheme.
        start += &format!("|(?:{rooted}|{}+{segments})?", character("@"));
    }
    format!(r"(?:{start})(?:\?{query}*)?(?:#{query}*)?")
}
