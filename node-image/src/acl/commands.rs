//! The command permissions of a selector.

use kv_data::command::row::Categories;

use super::catalog::{CATALOG, Facts};
use super::rule::Problem;
use crate::command::{Args, Flags};

/// The commands that a selector allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Commands {
    /// Whether the rules start from `+@all` rather than `-@all`.
    all: bool,
    /// The subsequent rules as (allow, name) pairs, kept for display.
    rules: Vec<(bool, String)>,
    /// Whether each command is allowed, indexed by catalog id.
    allowed: Vec<bool>,
    /// Commands that are allowed with a specific first argument.
    firsts: Vec<(usize, String)>,
}

impl Commands {
    /// Allows either all commands or none.
    pub fn new(all: bool) -> Self {
        let allowed = vec![all; CATALOG.all().len()];
        Self { all, rules: Vec::new(), allowed, firsts: Vec::new() }
    }

    /// Applies a rule. `name` is in lower case: a command, a category (`@name`), or a command and an argument.
    pub fn apply(&mut self, allow: bool, name: &str) -> Result<(), Problem> {
        if let Some(category) = name.strip_prefix('@') {
            let category = Categories::named(category).ok_or(Problem::Unknown)?;
            self.set(allow, |facts| facts.categories.intersects(category));
        } else if let Some(found) = CATALOG.named(name) {
            self.set(allow, |facts| facts.id == found.id);
        } else {
            let (command, first) = name.rsplit_once('|').filter(|_| allow).ok_or(Problem::Unknown)?;
            self.allow_first(command, first)?;
        }
        // The new rule replaces those for the same command and its subcommands.
        let is_of = |known: &str| {
            known.strip_prefix(name).is_some_and(|rest| rest.is_empty() || rest.starts_with('|'))
        };
        self.rules.retain(|(_, known)| !is_of(known));
        self.rules.push((allow, name.to_owned()));
        Ok(())
    }

    /// Allows or denies the chosen commands and their subcommands.
    fn set(&mut self, allow: bool, chosen: impl Fn(&Facts) -> bool) {
        let all = CATALOG.all();
        let parent = |facts: &Facts| facts.parent.and_then(|id| all.get(id));
        for (facts, allowed) in all.iter().zip(&mut self.allowed) {
            if chosen(facts) || parent(facts).is_some_and(&chosen) {
                *allowed = allow;
            }
        }
        self.firsts.retain(|(id, _)| !all.get(*id).is_some_and(&chosen));
    }

    /// Allows a command with a specific first argument, as in `select|0`. The command must not have
    /// subcommands.
    fn allow_first(&mut self, command: &str, first: &str) -> Result<(), Problem> {
        let facts = CATALOG.named(command).ok_or(Problem::Unknown)?;
        if facts.parent.is_some() {
            return Err(Problem::FirstOfSubcommand);
        }
        if first.is_empty() {
            return Err(Problem::Syntax);
        }
        if facts.spec.flags.contains(Flags::CONTAINER) {
            return Err(Problem::Unknown);
        }
        self.firsts.retain(|(id, known)| *id != facts.id || known != first);
        self.firsts.push((facts.id, first.to_owned()));
        Ok(())
    }

    /// Whether a command is allowed with these arguments.
    pub fn allow(&self, facts: &Facts, args: Args<'_>) -> bool {
        self.allowed.get(facts.id).is_some_and(|allowed| *allowed)
            || self.firsts.iter().any(|(id, first)| *id == facts.id && args.is(1, first))
    }

    /// Whether all commands are allowed, whatever their arguments.
    pub fn are_all(&self) -> bool {
        self.allowed.iter().all(|allowed| *allowed)
    }

    /// Returns ACL rules that reproduce these permissions.
    pub fn words(&self) -> impl Iterator<Item = String> {
        let sign = |allow: bool| if allow { '+' } else { '-' };
        let first = format!("{}@all", sign(self.all));
        std::iter::once(first)
            .chain(self.rules.iter().map(move |(allow, name)| format!("{}{name}", sign(*allow))))
    }
}
