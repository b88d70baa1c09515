//! The id by which pages, logs and traces name a request.
//!
//! The id of a response in the Responses or Messages API opens its stored conversation for any caller of the tenant. So only the client
//! and the response store get it, and everything else gets a one-way hash of it. The other APIs store nothing, and have one id for both.

use crate::api_kind::Api;

/// Hexadecimal digits of an id.
const DIGITS: usize = 32;

impl Api {
    /// Whether the id of one of its responses can open something in the response store.
    #[must_use]
    pub const fn has_secret_ids(self) -> bool {
        matches!(self, Self::Responses | Self::Messages)
    }

    /// The number of the request whose response has the number `response`.
    #[must_use]
    pub fn request_number(self, response: u128) -> u128 {
        if !self.has_secret_ids() {
            return response;
        }
        let hash = blake3::derive_key("millrace request id v1", &response.to_be_bytes());
        u128::from_be_bytes(*hash.first_chunk().expect("a hash has 32 bytes"))
    }

    /// The id of the request with this number, as it is shown.
    #[must_use]
    pub fn request_id(self, request: u128) -> String {
        if self.has_secret_ids() { format!("req_{request:032x}") } else { self.response_id(request) }
    }
}

/// The number of the request that `id` names. It takes the id of a request or of its response, or the bare digits of a request's.
#[must_use]
pub fn parse(id: &str) -> Option<u128> {
    let digits = id.rsplit(['-', '_']).next().filter(|digits| digits.len() == DIGITS)?;
    let number = u128::from_str_radix(digits, 16).ok()?;

    let is_secret = id.starts_with("resp_") || id.starts_with("msg_");
    Some(if is_secret { Api::Responses.request_number(number) } else { number })
}

/// Removes the digits of response ids, and of the item ids that contain one, from a text that is to be logged or shown to operators.
#[must_use]
pub fn redact(text: &str) -> String {
    let mut redacted = String::with_capacity(text.len());
    let mut parts = text.split('_');
    redacted.extend(parts.next());
    for part in parts {
        redacted.push('_');
        let rest = part.trim_start_matches(|digit: char| digit.is_ascii_hexdigit());
        if part.len() - rest.len() >= DIGITS {
            redacted.push_str("(hidden)");
            redacted.push_str(rest);
        } else {
            redacted.push_str(part);
        }
    }
    redacted
}

#[cfg(test)]
mod tests {
    use super::*;

    const RESPONSE: u128 = 0x0123_4567_89ab_cdef_0123_4567_89ab_cdef;

    #[test]
    fn both_ids_name_the_request_and_only_a_storable_response_has_two() {
        for api in [Api::Completions, Api::Chat, Api::Responses, Api::Messages] {
            let request = api.request_number(RESPONSE);
            assert_eq!(request != RESPONSE, api.has_secret_ids());
            for id in [api.response_id(RESPONSE), api.request_id(request), format!("{request:032x}")] {
                assert_eq!(parse(&id), Some(request), "{id}");
            }
        }
        assert_eq!(["", "ff", "resp_ff"].map(parse), [None; 3]);
    }

    #[test]
    fn a_logged_text_loses_only_the_ids() {
        let text = format!("no_space at v1/0123456789abcdef/resp_{RESPONSE:032x}#1 for 'fc_{RESPONSE:032x}00000001'_");
        assert_eq!(redact(&text), "no_space at v1/0123456789abcdef/resp_(hidden)#1 for 'fc_(hidden)'_");
    }
}
