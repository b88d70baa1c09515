//! The terminals of numbers within bounds, with or without an exponent.
//!
//! Serialisers write a small number as `1e-07`. A grammar that forbids the exponent leaves `1`, which is valid and another number. So
//! the comparison with a bound is a regular language over both forms: first of the magnitudes, and then digit by digit.

use serde_json::{Number, Value, json};

use super::rules::Rules;

const INTEGER: &str = "/0|-?[1-9][0-9]*/";
/// Any number of JSON.
pub(super) const NUMBER: &str = r"-?(?:0|[1-9][0-9]*)(?:\.[0-9]+)?(?:[eE][+-]?[0-9]+)?";
/// A number that can be compared with a bound: zero has no sign, and an exponent follows one digit and its fraction.
const COMPARABLE: &str = concat!(
    r"/0(?:\.0+)?|-?(?:0\.0*[1-9][0-9]*|[1-9][0-9]*(?:\.[0-9]+)?",
    r"|[1-9](?:\.[0-9]{1,17})?[eE][+-]?(?:[0-2]?[0-9]?[0-9]|30[0-7]))/",
);
/// Beyond this exponent a double overflows or loses its digits.
const EXPONENT_MAX: i32 = 307;
/// Most fractions that are listed for a `multipleOf` such as 0.25.
const FRACTIONS_MAX: u64 = 200;

/// The numbers that a schema allows.
#[derive(Clone, Debug, Default)]
pub(super) struct Numbers<'s> {
    pub only_integers: bool,
    pub min: Option<Bound<'s>>,
    pub max: Option<Bound<'s>>,
    /// Each is positive.
    pub divisors: Vec<&'s Number>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Bound<'s> {
    pub value: &'s Number,
    pub is_exclusive: bool,
}

pub(super) enum Written {
    Terminal(String),
    /// llguidance's own, since Lark has no terminal for multiples.
    Rule(String),
}

fn float(number: &Number) -> f64 {
    number.as_f64().unwrap_or_default()
}

impl<'s> Numbers<'s> {
    pub(crate) fn raise_min(&mut self, bound: Bound<'s>) {
        let key = |bound: Bound<'_>| (float(bound.value), bound.is_exclusive);
        if self.min.is_none_or(|min| key(bound) > key(min)) {
            self.min = Some(bound);
        }
    }

    pub(crate) fn lower_max(&mut self, bound: Bound<'s>) {
        let key = |bound: Bound<'_>| (float(bound.value), !bound.is_exclusive);
        if self.max.is_none_or(|max| key(bound) < key(max)) {
            self.max = Some(bound);
        }
    }

    pub fn contains(&self, number: f64) -> bool {
        let is_above = self.min.is_none_or(|min| number > float(min.value) || number == float(min.value) && !min.is_exclusive);
        let is_below = self.max.is_none_or(|max| number < float(max.value) || number == float(max.value) && !max.is_exclusive);
        let is_multiple = |divisor: &&Number| {
            let quotient = number / float(divisor);
            (quotient - quotient.round()).abs() < 1e-9
        };
        is_above && is_below && self.divisors.iter().all(is_multiple)
    }

    /// `None` if no number is allowed.
    pub fn write(&self, rules: &mut Rules) -> Option<Written> {
        if self.is_empty() {
            return None;
        }
        if self.min.is_none() && self.max.is_none() && self.divisors.is_empty() && !self.only_integers {
            return Some(Written::Terminal(rules.terminal(&format!("/{NUMBER}/"))));
        }

        let mut parts = vec![rules.terminal(if self.only_integers { INTEGER } else { COMPARABLE })];
        for divisor in &self.divisors {
            match Decimal::of(divisor).multiples() {
                Some(multiples) => parts.push(multiples),
                None => return Some(Written::Rule(rules.shared_rule(&format!("%json {}", self.schema())))),
            }
        }
        if let Some(Bound { value, is_exclusive }) = self.min {
            parts.push(Decimal::of(value).above(!is_exclusive, self.only_integers, rules));
        }
        if let Some(Bound { value, is_exclusive }) = self.max {
            parts.push(format!("~{}", Decimal::of(value).above(is_exclusive, self.only_integers, rules)));
        }
        Some(Written::Terminal(rules.terminal(&parts.join(" & "))))
    }

    fn is_empty(&self) -> bool {
        let Some((min, max)) = self.min.zip(self.max) else { return false };
        let (low, high) = (float(min.value), float(max.value));
        let divisor = self.divisors.first().map(|divisor| float(divisor));
        let Some(step) = divisor.filter(|step| !self.only_integers || *step > 1.0).or(self.only_integers.then_some(1.0)) else {
            return low > high || low == high && (min.is_exclusive || max.is_exclusive);
        };
        // A wide range has multiples, also where a double cannot count them.
        let first = (low / step).floor();
        let is_wide = high - low > 2.0 * step;
        !is_wide && !(0..4).any(|index| self.contains(((first + f64::from(index)) * step * 1e9).round() / 1e9))
    }

    fn schema(&self) -> Value {
        let divisors: Vec<Value> = self.divisors.iter().map(|divisor| json!({"multipleOf": divisor})).collect();
        let mut schema = json!({"type": if self.only_integers { "integer" } else { "number" }, "allOf": divisors});
        if let Some(Bound { value, is_exclusive }) = self.min {
            schema[if is_exclusive { "exclusiveMinimum" } else { "minimum" }] = value.clone().into();
        }
        if let Some(Bound { value, is_exclusive }) = self.max {
            schema[if is_exclusive { "exclusiveMaximum" } else { "maximum" }] = value.clone().into();
        }
        schema["x-guidance"] = json!({"whitespace_flexible": false});
        schema
    }
}

/// The terminal of one listed number. An integer has no fraction or exponent, because clients read it into an integer type.
pub(super) fn exactly(number: &Number, rules: &mut Rules) -> String {
    if !number.is_f64() {
        return format!("\"{number}\"");
    }
    let comparable = rules.terminal(COMPARABLE);
    let equal = Decimal::of(number).equal(false);
    rules.terminal(&format!("{comparable} & {equal}"))
}

/// `digits[0].digits[1..] * 10^exponent`.
struct Decimal {
    is_negative: bool,
    /// Without zeros at either end, so empty for zero.
    digits: String,
    exponent: i32,
}

impl Decimal {
    fn of(number: &Number) -> Self {
        let text = number.as_i128().map_or_else(|| format!("{:e}", float(number)), |integer| format!("{integer:e}"));
        let (mantissa, exponent) = text.split_once('e').expect("the format has an exponent");
        let digits = mantissa.replace(['-', '.'], "").trim_end_matches('0').to_owned();
        Self {
            is_negative: mantissa.starts_with('-') && !digits.is_empty(),
            digits,
            exponent: exponent.parse().unwrap_or_default(),
        }
    }

    /// A terminal that has the comparable numbers above this one, and this one if `or_equal`. It may have any other text.
    fn above(&self, or_equal: bool, only_integers: bool, rules: &mut Rules) -> String {
        let equal = self.equal(only_integers);
        let at_least = if self.digits.is_empty() {
            "/[0-9].*/".to_owned()
        } else if self.is_negative {
            format!("/[0-9].*/ | (\"-\" ~({})) | ({equal})", self.magnitude_at_least(only_integers))
        } else {
            self.magnitude_at_least(only_integers)
        };
        rules.terminal(&if or_equal { at_least } else { format!("({at_least}) & ~({equal})") })
    }

    fn equal(&self, only_integers: bool) -> String {
        if self.digits.is_empty() {
            return r"/0(?:\.0+)?/".into();
        }
        let sign = if self.is_negative { "-" } else { "" };
        let digits: Vec<String> = self.digits.chars().map(String::from).collect();
        format!("/{sign}(?:{})/ & /-?[0.]*{}[0.]*(?:[eE].*)?/", self.same_magnitude(only_integers), digits.join(r"\.?"))
    }

    /// The unsigned numbers that are at least as far from zero as this one, which is not zero.
    fn magnitude_at_least(&self, only_integers: bool) -> String {
        let mut larger = match self.exponent {
            0.. => format!(r"[1-9][0-9]{{{},}}(?:\.[0-9]+)?", self.exponent + 1),
            -1 => r"[1-9][0-9]*(?:\.[0-9]+)?".to_owned(),
            exponent => format!(r"[1-9][0-9]*(?:\.[0-9]+)?|0\.0{{0,{}}}[1-9][0-9]*", -exponent - 2),
        };
        if !only_integers {
            larger.extend(with_exponent(self.exponent + 1, EXPONENT_MAX));
        }

        // From the last digit backwards: a larger digit decides, and an equal one leaves it to the next.
        let mut digits = String::new();
        for digit in self.digits.bytes().rev().map(|digit| digit - b'0') {
            digits = match digit {
                _ if digits.is_empty() => format!("[{digit}-9]"),
                9 => format!(r"9\.?{digits}"),
                _ => format!(r"(?:[{}-9]|{digit}\.?{digits})", digit + 1),
            };
        }
        format!("/{larger}/ | (/{}/ & /[0.]*{digits}.*/)", self.same_magnitude(only_integers))
    }

    /// The unsigned numbers whose first significant digit has the place of this one's.
    fn same_magnitude(&self, only_integers: bool) -> String {
        let mut same = match self.exponent {
            0.. => format!(r"[1-9][0-9]{{{}}}(?:\.[0-9]+)?", self.exponent),
            exponent => format!(r"0\.0{{{}}}[1-9][0-9]*", -exponent - 1),
        };
        if !only_integers {
            same.extend(with_exponent(self.exponent, self.exponent));
        }
        same
    }

    /// A terminal for the multiples of this number, if it divides 1. Only the fraction then decides.
    fn multiples(&self) -> Option<String> {
        let places = u32::try_from(self.digits.len() as i32 - 1 - self.exponent).ok()?;
        if self.digits == "1" {
            let fraction = if places == 0 { "0".to_owned() } else { format!("[0-9]{{1,{places}}}") };
            let small = (1..=places.min(24)).map(|power| format!(r"|[1-9](?:\.[0-9]{{0,{}}}0*)?[eE]-0*{power}", places - power));
            return Some(format!(r"/-?(?:[0-9]+(?:\.{fraction}0*)?{})/", small.collect::<String>()));
        }

        let (one, step) = (10_u64.checked_pow(places)?, self.digits.parse::<u64>().ok()?);
        if one % step != 0 || one / step > FRACTIONS_MAX {
            return None;
        }
        let width = places as usize;
        let each: Vec<String> =
            (1..one / step).map(|index| format!("{:0width$}", index * step).trim_end_matches('0').to_owned()).collect();
        Some(format!(r"/-?[0-9]+(?:\.(?:0|{})0*)?/", each.join("|")))
    }
}

/// A further alternative, for the numbers whose exponent is from `low` through `high`.
fn with_exponent(low: i32, high: i32) -> Option<String> {
    let (low, high) = (low.max(-EXPONENT_MAX), high.min(EXPONENT_MAX));
    let negative = digits_of((-high).max(0), -low).map(|digits| format!("-{digits}"));
    let positive = digits_of(low.max(0), high).map(|digits| format!(r"\+?{digits}"));
    let each: Vec<String> = negative.into_iter().chain(positive).collect();
    (!each.is_empty()).then(|| format!(r"|[1-9](?:\.[0-9]+)?[eE](?:{})", each.join("|")))
}

/// The integers from `low` through `high`, with any leading zeros. `low` is not negative.
fn digits_of(mut low: i32, high: i32) -> Option<String> {
    let mut each = Vec::new();
    while low <= high {
        // The longest run that differs in one digit, and has all values of the digits after it.
        let free_digits = (0..3).rev().find(|digits| low % 10_i32.pow(*digits) == 0 && low + 10_i32.pow(*digits) - 1 <= high)?;
        let unit = 10_i32.pow(free_digits);
        let first = low / unit % 10;
        let runs = ((high + 1 - low) / unit).min(10 - first);
        let head = if low / unit < 10 { String::new() } else { (low / unit / 10).to_string() };
        // A leading zero may be left out.
        let is_short = head.is_empty() && first == 0 && free_digits > 0;
        each.extend(is_short.then(|| format!("[0-9]{{1,{free_digits}}}")));
        each.push(format!("{head}[{first}-{}]{}", first + runs - 1, "[0-9]".repeat(free_digits as usize)));
        low += runs * unit;
    }
    (!each.is_empty()).then(|| format!("0*(?:{})", each.join("|")))
}
