//! Values as serialisers write them, and so as models have learned to.

use serde_json::{Number, Value};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Serialiser {
    /// Python's `json.dumps`.
    Python,
    /// The same with `ensure_ascii=False`.
    PythonUnicode,
    /// `JSON.stringify`.
    JavaScript,
    /// The escapes of PHP, Go and Jinja's `tojson` together, in upper case as .NET has them.
    Escaping,
    /// Python's `repr`.
    Repr,
    /// The notation of Gemma 4's template.
    Gemma,
}

pub const JSON: [Serialiser; 4] = [Serialiser::Python, Serialiser::PythonUnicode, Serialiser::JavaScript, Serialiser::Escaping];

impl Serialiser {
    pub fn write(self, value: &Value) -> String {
        let (comma, colon) = if matches!(self, Self::JavaScript | Self::Gemma) { (",", ":") } else { (", ", ": ") };
        match value {
            Value::Null if self == Self::Repr => "None".into(),
            Value::Bool(is_true) if self == Self::Repr => if *is_true { "True" } else { "False" }.into(),
            Value::Null | Value::Bool(_) => value.to_string(),
            Value::Number(number) => self.number(number),
            Value::String(text) => self.string(text),
            Value::Array(items) => format!("[{}]", items.iter().map(|item| self.write(item)).collect::<Vec<_>>().join(comma)),
            Value::Object(fields) => {
                let field = |(key, value): (&String, &Value)| format!("{}{colon}{}", self.key(key), self.write(value));
                format!("{{{}}}", fields.iter().map(field).collect::<Vec<_>>().join(comma))
            }
        }
    }

    pub fn key(self, key: &str) -> String {
        if self == Self::Gemma { key.into() } else { self.string(key) }
    }

    fn number(self, number: &Number) -> String {
        let Some(float) = number.as_f64().filter(|_| number.is_f64()) else { return number.to_string() };
        let scientific = format!("{float:e}");
        let (mantissa, exponent) = scientific.split_once('e').unwrap();
        let exponent: i32 = exponent.parse().unwrap();
        match self {
            Self::JavaScript if (-6..21).contains(&exponent) => float.to_string(),
            Self::JavaScript => format!("{mantissa}e{exponent:+}"),
            _ if (-4..16).contains(&exponent) => format!("{float}{}", if float.fract() == 0.0 { ".0" } else { "" }),
            Self::Escaping => format!("{mantissa}E{exponent}"),
            _ => format!("{mantissa}e{exponent:+03}"),
        }
    }

    fn string(self, text: &str) -> String {
        if self == Self::Gemma {
            return format!("<|\"|>{text}<|\"|>");
        }
        let is_single_quoted = self == Self::Repr && (!text.contains('\'') || text.contains('"'));
        let quote = if is_single_quoted { '\'' } else { '"' };
        let contents: String = text.chars().map(|character| self.character(character, quote)).collect();
        format!("{quote}{contents}{quote}")
    }

    fn character(self, character: char, quote: char) -> String {
        let is_escaped = match self {
            Self::Python => character > '~',
            Self::Escaping => character > '~' || "<>&'".contains(character),
            _ => false,
        };
        match character {
            '\\' => r"\\".into(),
            '\n' => r"\n".into(),
            '\r' => r"\r".into(),
            '\t' => r"\t".into(),
            '/' if self == Self::Escaping => r"\/".into(),
            _ if character == quote => format!("\\{quote}"),
            _ if self == Self::Repr && character.is_control() => format!("\\x{:02x}", u32::from(character)),
            '\x08' => r"\b".into(),
            '\x0c' => r"\f".into(),
            _ if character < ' ' || is_escaped => {
                let unit = |unit: &u16| if self == Self::Escaping { format!("\\u{unit:04X}") } else { format!("\\u{unit:04x}") };
                character.encode_utf16(&mut [0; 2]).iter().map(unit).collect()
            }
            _ => character.into(),
        }
    }
}
