//! The grammar of a call's arguments in each kind of format: as JSON, as Python's keyword arguments, in Gemma's notation, or with tags.

use super::super::constraint::literal;
use super::super::format::{Body, Tags, keyword};
use super::super::gemma::{CALL_END, QUOTE};
use super::super::parameters::Types;
use super::super::schema::branches::Document;
use super::super::schema::pattern::Language;
use super::super::tools::Tool;
use super::rules::{Count, Member, Members};
use super::strings::Spelling;
use super::values::{ARRAY_START, Alternative, COMMA, Fields, Notation, OBJECT_START, Values};
use super::{BYTES, Builder, TEXT, without};

/// The keys that a schema does not name, in a tag and in a Python call.
const TAG_KEY: &str = r#"/[^\s<>"'=]+/"#;
const PYTHON_KEY: &str = "/[A-Za-z_][0-9A-Za-z_]*/";

/// An argument of a format with tags.
struct Tagged<'a, 's> {
    tool: &'s Tool,
    tags: &'a Tags,
    /// How the parser will read its text.
    types: Types,
    value: &'a [Alternative<'s>],
    /// The arguments are a union, whose other branches may give this key values of the other `types`.
    is_in_union: bool,
}

impl Tagged<'_, '_> {
    /// How the arrays and objects begin that another branch may have under this key.
    fn starts_in_other_branches(&self) -> Vec<&'static str> {
        let starts = [(self.types.allows_array(), ARRAY_START), (self.types.allows_object(), OBJECT_START)];
        starts.into_iter().filter(|(is_allowed, _)| self.is_in_union && *is_allowed).map(|(_, start)| start).collect()
    }
}

impl Builder<'_> {
    /// The arguments of a call, and in a format without brackets around them also its end. The error names the property.
    pub(super) fn arguments(&mut self, tool: &Tool) -> Result<String, String> {
        let body = &self.syntax.body;
        if !matches!(body, Body::Tags(_) | Body::Python | Body::Gemma) {
            return self.values(tool).arguments_as_object();
        }

        self.has_token_after_values |= match body {
            Body::Tags(tags) => self.special(tags.value_close).is_some(),
            Body::Gemma => self.special(QUOTE).is_some(),
            _ => false,
        };

        let branches = self.values(tool).arguments()?;
        let mut each = Vec::new();
        for fields in &branches {
            each.extend(match body {
                Body::Tags(tags) => self.tagged_arguments(tool, tags, fields, branches.len() > 1),
                Body::Python => self.keyword_arguments(tool, fields),
                _ => self.gemma_arguments(tool, fields),
            });
        }
        assert!(!each.is_empty(), "the count of a branch's fields can be met");
        Ok(format!("({})", each.join(" | ")))
    }

    fn values<'s>(&mut self, tool: &'s Tool) -> Values<'_, 's> {
        let notation = match self.syntax.body {
            Body::Python => Notation::Python,
            Body::Gemma => Notation::Gemma(self.special(QUOTE)),
            _ => Notation::Json,
        };
        Values::new(Document::new(&tool.parameters, tool.strict), notation, &mut self.rules, &mut self.budget)
    }

    fn keyword_arguments<'s>(&mut self, tool: &'s Tool, fields: &Fields<'s>) -> Option<String> {
        let mut named = Vec::new();
        for field in &fields.named {
            let value = self.values(tool).expression(&field.value);
            let mut key = literal(&keyword(field.key));
            // Python's identifiers may have any letters, although the prompt shows such a key in quotes.
            if !field.key.is_ascii() && field.key.chars().all(|character| character.is_alphanumeric() || character == '_') {
                key = format!("({key} | {})", literal(field.key));
            }
            named.push(Member::new(format!(r#"{key} "=" {value}"#), field.required));
        }
        let mut others = Vec::new();
        for other in &fields.others {
            let key = self.bare_key(PYTHON_KEY, other.keys.as_ref());
            others.push(format!(r#"{key} "=" {}"#, self.values(tool).expression(&other.value)));
        }

        let members = Members { named, others, count: fields.count, separator: COMMA, end: r#"")""# };
        Some(format!(r#""(" {}"#, self.rules.any_order(members, None)?))
    }

    fn gemma_arguments<'s>(&mut self, tool: &'s Tool, fields: &Fields<'s>) -> Option<String> {
        let mut named = Vec::new();
        for field in &fields.named {
            let key = self.values(tool).key(field.key);
            let value = self.values(tool).expression(&field.value);
            let length = plain_length(&field.value);
            let markup = length.and_then(|length| self.string_with_markup(tool, length.max));
            named.push(Member {
                rule: format!("{key} {value}"),
                required: field.required,
                last: markup.map(|markup| format!("{key} {} {markup}", self.special(QUOTE).unwrap_or_default())),
                may_continue: length.is_some_and(|length| self.may_continue(length.max)),
            });
        }

        let others = self.values(tool).other_members(fields);
        let end = self.pieces(&["}", CALL_END]);
        let members = self.unescaped_members(Members { named, others, count: fields.count, separator: r#"",""#, end: &end })?;
        Some(format!(r#""{{" {members}"#))
    }

    fn tagged_arguments<'s>(&mut self, tool: &'s Tool, tags: &Tags, fields: &Fields<'s>, is_in_union: bool) -> Option<String> {
        let mut named = Vec::new();
        for field in &fields.named {
            let argument = Tagged { tool, tags, types: Types::of(&tool.parameters, field.key), value: &field.value, is_in_union };
            let opening = self.pieces(&[tags.key_open, field.key]);
            named.push(self.tagged_member(&opening, &argument, field.required));
        }
        let mut others = Vec::new();
        for other in &fields.others {
            let argument = Tagged { tool, tags, types: Types::of_other_keys(&tool.parameters), value: &other.value, is_in_union };
            let opening = format!("{} {}", self.pieces(&[tags.key_open]), self.bare_key(TAG_KEY, other.keys.as_ref()));
            others.push(self.tagged_member(&opening, &argument, false).rule);
        }

        // DeepSeek's calls without arguments have an empty line.
        let may_be_empty = tags.typed && !named.iter().any(|member| member.required);
        let end = format!("{}{}", if may_be_empty { r#""\n"? "# } else { "" }, self.pieces(self.syntax.tail));
        self.unescaped_members(Members { named, others, count: fields.count, separator: "", end: &end })
    }

    fn unescaped_members(&mut self, members: Members<'_>) -> Option<String> {
        let continuations = members.named.iter().any(|member| member.may_continue).then(|| self.continuations());
        self.rules.any_order(members, continuations)
    }

    /// The terminal for those of `keys`, or else of all keys, that are also `readable` without quotes.
    fn bare_key(&mut self, readable: &str, keys: Option<&Language>) -> String {
        let keys = keys.map(|keys| format!(" & {}", Spelling::Raw.language(keys, &mut self.rules)));
        self.rules.terminal(&format!("{readable}{}", keys.unwrap_or_default()))
    }

    /// `opening` is the argument's tag up to the end of its key.
    fn tagged_member(&mut self, opening: &str, argument: &Tagged<'_, '_>, required: bool) -> Member {
        let Tagged { tool, tags, value, .. } = *argument;
        let forms = if tags.typed { self.marked_forms(argument) } else { self.unmarked_forms(argument) };
        let ending = self.rules.shared_rule(&format!("({}) {}", forms.join(" | "), self.pieces(&[tags.end])));
        let mut member = Member::new(format!("{opening} {ending}"), required);

        // The lexemes for markup outlast any other, so they would hide a rule that begins where they do.
        let has_rules = !tags.typed && (forms.len() > 1 || !argument.starts_in_other_branches().is_empty());
        let Some(length) = plain_length(value).filter(|_| !has_rules) else { return member };
        member.may_continue = self.may_continue(length.max);

        let unclosed = self.unclosed_value(tool, tags).filter(|_| length == Count::default());
        let open_ended = [unclosed, self.string_with_markup(tool, length.max)];
        let before = self.after_key(tags, true);
        let mut last: Vec<String> = open_ended.iter().flatten().map(|value| format!("{before} {value}")).collect();
        if member.may_continue && !tags.end.is_empty() {
            last.push(format!("{} {}", forms[0], self.instead_of(&[tags.end])));
        }
        member.last = (!last.is_empty()).then(|| format!("{opening} {}", self.rules.shared_rule(&last.join(" | "))));
        member
    }

    /// All that may follow a key through the closing tag, where the tag says whether its value is a string. The strings come first.
    fn marked_forms(&mut self, argument: &Tagged<'_, '_>) -> Vec<String> {
        let mut forms = Vec::new();
        if let Some(strings) = self.unquoted_strings(argument) {
            forms.push(self.text_form(argument.tags, &strings));
        }
        if !argument.types.is_text() || forms.is_empty() {
            let json = self.values(argument.tool).expression(argument.value);
            forms.push(self.json_form(argument.tags, &json));
        }
        forms
    }

    /// The same where only the text shows the type. The lexer cannot follow two readings of one text, so strings, constants and
    /// numbers are one terminal, and no string begins as an array or object does.
    fn unmarked_forms(&mut self, argument: &Tagged<'_, '_>) -> Vec<String> {
        let Tagged { tool, tags, value, ref types, .. } = *argument;
        let other_starts = argument.starts_in_other_branches();
        if !tool.strict && !other_starts.is_empty() {
            return vec![self.text_form(tags, &format!("{TEXT} & {}", without(tags.value_close)))];
        }

        let strings = self.unquoted_strings(argument);
        if let Some(strings) = strings.as_ref().filter(|_| types.is_text() || !tool.strict && has_free_text(value)) {
            return vec![self.text_form(tags, strings)];
        }

        let rules: Vec<(&str, &str)> = value
            .iter()
            .filter_map(|one| if let Alternative::Rule(rule, first) = one { Some((&**rule, *first)) } else { None })
            .collect();
        let mut texts: Vec<String> = value.iter().filter_map(|one| one.scalar(true)).collect();
        if let Some(strings) = strings {
            let mut misread: Vec<String> = types.misread_strings().iter().map(|whole| format!(r"/\s*(?:{whole})\s*/")).collect();
            let starts = rules.iter().map(|(_, first)| *first).chain(other_starts);
            misread.extend(starts.map(|first| format!(r"/\s*{first}/ {BYTES}")));
            misread.sort_unstable();
            misread.dedup();
            texts.push(if misread.is_empty() { strings } else { format!("({strings}) & ~({})", misread.join(" | ")) });
            if !types.keeps_quotes() {
                let quoted = self.values(tool).strings(value).join(" | ");
                texts.push(format!("({quoted}) & {}", without(tags.value_close)));
            }
        }

        let mut forms = Vec::new();
        if !texts.is_empty() {
            forms.push(self.text_form(tags, &texts.join(" | ")));
        }
        if !rules.is_empty() {
            let each: Vec<&str> = rules.iter().map(|(rule, _)| *rule).collect();
            forms.push(self.json_form(tags, &format!("({})", each.join(" | "))));
        }
        forms
    }

    /// The expression of an argument's strings as they are. `None` if it has none.
    fn unquoted_strings(&mut self, argument: &Tagged<'_, '_>) -> Option<String> {
        let mut each = Vec::new();
        for alternative in argument.value {
            match alternative {
                Alternative::Choice(choice) => each.push(literal(choice)),
                Alternative::Text(text) => {
                    let contents = text.contents(Spelling::Raw, &mut self.rules);
                    each.push(format!("{contents} & {}", without(argument.tags.value_close)));
                }
                _ => {}
            }
        }
        (!each.is_empty()).then(|| each.join(" | "))
    }

    /// The terminal `text` as a value. Its lexeme includes the closing tag, since only that tells where it ends.
    fn text_form(&mut self, tags: &Tags, text: &str) -> String {
        let close = self.pieces(&[tags.padding, tags.value_close]);
        let value = self.through_token(&format!("({text}) {}", literal(tags.padding)), tags.value_close);
        let value = value.unwrap_or_else(|| self.rules.terminal(&format!("({text}) {close}")));
        format!("{} {value}", self.after_key(tags, true))
    }

    fn json_form(&self, tags: &Tags, json: &str) -> String {
        format!("{} {json} {}", self.after_key(tags, false), self.pieces(&[tags.padding, tags.value_close]))
    }

    /// Free text that lacks its closing tag, and the rest of its call. Otherwise all that would count as the value, and the model could
    /// not end its turn. The parser finds the arguments in it, unchecked, so a strict tool does not get this.
    fn unclosed_value(&mut self, tool: &Tool, tags: &Tags) -> Option<String> {
        let spelled = self.syntax.tail.iter().take_while(|piece| self.special(piece).is_none()).count();
        if tool.strict || tags.padding.is_empty() || spelled == 0 || self.special(tags.value_close).is_some() {
            return None;
        }
        let (next, end) = ([tags.padding, tags.key_open].concat(), [tags.padding, &self.syntax.tail[..spelled].concat()].concat());
        let text = format!("({TEXT} & {}) ({} {TEXT})?", without(tags.value_close), literal(&next));
        let body = format!("(({text}) & {}) {}", without(&end), literal(&end));
        Some(format!("{} {}", self.rules.terminal(&body), self.pieces(&self.syntax.tail[spelled..])))
    }

    /// What stands between a key and its value.
    fn after_key(&self, tags: &Tags, is_string: bool) -> String {
        self.pieces(&[&[tags.attribute(is_string).as_str()], tags.key_close, &[tags.padding]].concat())
    }
}

fn has_free_text(value: &[Alternative<'_>]) -> bool {
    value.iter().any(|alternative| matches!(alternative, Alternative::Text(text) if text.is_free()))
}

/// The length of a value's longest strings that have no pattern. Such a string may hold markup.
fn plain_length(value: &[Alternative<'_>]) -> Option<Count> {
    let length = |alternative: &Alternative<'_>| match alternative {
        Alternative::Text(text) if text.patterns.is_empty() => Some(text.length),
        _ => None,
    };
    value.iter().filter_map(length).max_by_key(|length| length.max.unwrap_or(u32::MAX))
}
