//! The named rules and terminals of a Lark grammar, and the rules for the members of an object, in any order or in a fixed one.

use std::collections::HashMap;

use millrace_checkpoint::GrammarSubject;

use super::free::Continuations;

/// Bits of a rule's parameter. An object with more members has them in a fixed order.
pub(super) const ANY_ORDER_MAX: usize = 64;
/// Members of one grammar that may come in any order. Those rules are larger, so later objects have a fixed order.
const ANY_ORDER_TOTAL_MAX: usize = 1024;

#[derive(Clone, Debug, Default)]
pub(in crate::chat) struct Rules {
    lines: Vec<String>,
    bytes: usize,
    names: usize,
    /// The name of each shared body, and what [`Self::remembered`] has stored.
    shared: HashMap<String, String>,
    members_in_any_order: usize,
    /// Characters of keys and listed strings that have rules for their escapes.
    pub(super) escaped_characters: usize,
}

/// A key with its value.
pub(super) struct Member {
    pub rule: String,
    pub required: bool,
    /// Another way to write it, which ends the arguments.
    pub last: Option<String>,
    /// It may be an unescaped string whose closing delimiter turns out to be part of it.
    pub may_continue: bool,
}

/// The members of an object, and what stands between and after them.
pub(super) struct Members<'a> {
    pub named: Vec<Member>,
    /// The alternatives for a member whose key the schema does not name.
    pub others: Vec<String>,
    pub count: Count,
    pub separator: &'a str,
    pub end: &'a str,
}

/// The fewest and most characters, items or members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Count {
    pub min: u32,
    pub max: Option<u32>,
}

impl Count {
    pub fn allows(self, count: u32) -> bool {
        count >= self.min && self.max.is_none_or(|max| count <= max)
    }

    /// What is left after `taken`.
    pub fn after(self, taken: u32) -> Self {
        Self { min: self.min.saturating_sub(taken), max: self.max.map(|max| max.saturating_sub(taken)) }
    }

    /// `expression` so many times.
    pub fn repeat(self, expression: &str) -> String {
        match (self.min, self.max) {
            (_, Some(0)) => "\"\"".into(),
            (0, None) => format!("({expression})*"),
            (min, None) => format!("({expression}){{{min},}}"),
            (min, Some(max)) => format!("({expression}){{{min},{max}}}"),
        }
    }

    /// `item` so many times, with `separator` between, and before the first unless it `is_first` of its list.
    pub fn list(self, item: &str, separator: &str, is_first: bool) -> String {
        let later = format!("{separator} {item}");
        match (is_first, self.max) {
            (_, Some(0)) => String::new(),
            (false, _) => self.repeat(&later),
            (true, Some(1)) => format!("({item}){}", if self.min == 0 { "?" } else { "" }),
            (true, _) => format!("({item} {}){}", self.after(1).repeat(&later), if self.min == 0 { "?" } else { "" }),
        }
    }
}

impl Member {
    pub const fn new(rule: String, required: bool) -> Self {
        Self { rule, required, last: None, may_continue: false }
    }
}

impl Rules {
    /// The whole grammar.
    pub(crate) fn with_start(&self, start: &str) -> String {
        format!("start: {start}\n{}", self.lines.concat())
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn rule(&mut self, body: &str) -> String {
        self.named("r", "", body)
    }

    pub(crate) fn lazy(&mut self, body: &str) -> String {
        self.named("r", "[lazy]", body)
    }

    /// The rule for a tool's name, by which a node knows whose call it is in.
    pub fn tool_name(&mut self, body: &str, is_strict: bool) -> String {
        self.named("r", &GrammarSubject::name_options(is_strict), body)
    }

    /// As [`Self::rule`], but one for all equal bodies.
    pub(crate) fn shared_rule(&mut self, body: &str) -> String {
        self.remembered(format!("rule {body}"), |rules| rules.rule(body))
    }

    /// One terminal for all equal bodies.
    pub fn terminal(&mut self, body: &str) -> String {
        self.remembered(format!("terminal {body}"), |rules| rules.named("T", "", body))
    }

    /// What `write` gave for this key before, or gives now.
    pub fn remembered(&mut self, key: String, write: impl FnOnce(&mut Self) -> String) -> String {
        if let Some(known) = self.shared.get(&key) {
            return known.clone();
        }
        let written = write(self);
        self.shared.insert(key, written.clone());
        written
    }

    /// A name for a rule that is used before [`Self::define`] gives its body.
    pub fn reserve(&mut self) -> String {
        self.next_name("r")
    }

    pub fn define(&mut self, name: &str, body: &str) {
        let line = format!("{name}: {body}\n");
        self.bytes += line.len();
        self.lines.push(line);
    }

    fn named(&mut self, kind: &str, options: &str, body: &str) -> String {
        let name = self.next_name(kind);
        self.define(&format!("{name}{options}"), body);
        name
    }

    fn next_name(&mut self, kind: &str) -> String {
        self.names += 1;
        format!("{kind}_{}", self.names)
    }

    /// The members in any order where that is possible, and then the end. `None` if their count cannot be met.
    ///
    /// With a fixed order, a model that writes a later argument first can no longer write the earlier one, so an optional one is lost
    /// without a sign. A parametric rule keeps a bit for each member that has been written.
    pub(super) fn any_order(&mut self, mut members: Members<'_>, continuations: Option<Continuations>) -> Option<String> {
        let total = members.named.len();
        let required = members.named.iter().filter(|member| member.required).count();
        let may_exceed = members.count.max.is_some_and(|max| total > max as usize || !members.others.is_empty());
        let needs_counting = members.count.min as usize > required || may_exceed;
        if needs_counting || !(1..=ANY_ORDER_MAX).contains(&total) {
            return self.in_order(&members);
        }
        // Members without separators have tags, whose rules for markup exist only here.
        if !members.separator.is_empty() && continuations.is_none() {
            if self.members_in_any_order + total > ANY_ORDER_TOTAL_MAX {
                return self.in_order(&members);
            }
            self.members_in_any_order += total;
        }

        members.named.sort_by_key(|member| !member.required);
        let Members { named, others, separator, end, .. } = members;
        let rest = self.reserve();
        let after_string = self.reserve();
        let mut first = Vec::new();
        let mut next = Vec::new();
        for (bit, member) in named.iter().enumerate() {
            let rule = self.shared_rule(&member.rule);
            let after = if member.may_continue { &after_string } else { &rest };
            first.push(format!("{rule} {after}::{:#x}", 1_u64 << bit));
            next.push(format!("{separator} {rule} {after}::set_bit({bit}) %if bit_clear({bit})"));
            if let Some(last) = &member.last {
                first.push(last.clone());
                next.push(format!("{separator} {last} %if bit_clear({bit})"));
            }
        }
        for other in &others {
            first.push(format!("{other} {rest}::0x0"));
            next.push(format!("{separator} {other} {rest}::_"));
        }

        first.extend((required == 0).then(|| end.to_owned()));
        let if_complete = if required == 0 { String::new() } else { format!(" %if is_ones([0:{required}])") };
        next.push(format!("{end}{if_complete}"));
        self.define(&format!("{rest}::_ "), &next.join(" | "));

        if let Some(Continuations { always, when_complete, when_full }) = continuations {
            let full = if others.is_empty() { format!(" | {when_full} %if is_ones([0:{total}])") } else { String::new() };
            self.define(&format!("{after_string}::_ "), &format!("{rest}::_ | {always} | {when_complete}{if_complete}{full}"));
        }
        Some(format!("({})", first.join(" | ")))
    }

    /// The named members in their order, the others, and then the end. `None` if their count cannot be met.
    pub(super) fn in_order(&mut self, members: &Members<'_>) -> Option<String> {
        let Members { named, others, count, separator, end } = members;
        let counted_max = members.counted_max();

        // From the end backwards, what may follow for each number of members that are written by then.
        let other = (!others.is_empty()).then(|| self.shared_rule(&others.join(" | ")));
        let ending = |written: u32| match &other {
            _ if count.max.is_some_and(|max| written > max) => None,
            Some(other) => Some(format!("{} {end}", count.after(written).list(other, separator, written == 0))),
            None => count.allows(written).then(|| (*end).to_owned()),
        };
        let mut rests: Vec<Option<String>> = (0..=counted_max).map(ending).collect();

        let mut required_before = named.iter().filter(|member| member.required).count() as u32;
        for (index, member) in named.iter().enumerate().rev() {
            required_before -= u32::from(member.required);
            let reachable = required_before.min(counted_max)..=counted_max.min(index as u32);
            let rule = self.shared_rule(&member.rule);
            let mut here = vec![None; rests.len()];
            for written in reachable {
                let before = if written == 0 { "" } else { separator };
                let with = rests[counted_max.min(written + 1) as usize].as_ref().map(|rest| format!("{before} {rule} {rest}"));
                let without = rests[written as usize].clone().filter(|_| !member.required);
                let each: Vec<String> = with.into_iter().chain(without).collect();
                here[written as usize] = (!each.is_empty()).then(|| self.shared_rule(&each.join(" | ")));
            }
            rests = here;
        }
        rests.swap_remove(0)
    }
}

impl Members<'_> {
    /// Up to this number, what may follow depends on how many named members are written.
    pub(crate) fn counted_max(&self) -> u32 {
        let total = self.named.len() as u32;
        match self.count.max {
            Some(max) if max < total || !self.others.is_empty() => total.min(max + 1),
            _ => total.min(self.count.min.max(1)),
        }
    }
}
