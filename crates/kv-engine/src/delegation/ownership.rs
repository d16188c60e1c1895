//! Decides which KvUsers may be added to the user table.
//!
//! A user name never passes directly from one owner to another. The user is deleted first, which closes its connections.
//! Otherwise the previous owner's password would stay valid for the grace period, with the new owner's permissions.

use std::collections::BTreeSet;

use kv_protocol::users::{Table, Wanted};

/// A KvUser as the engine sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct DelegatedUser {
    pub uid: String,
    pub wanted: Wanted,
    /// Whether the KvUser's status says that it owns the user with its name.
    pub is_owner: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Applied,
    /// The user of a previous owner must be deleted first.
    Waiting,
    DefinedInSpec,
    CreatedByClient,
    /// The nodes reject the rules, for this reason.
    Refused(String),
}

/// What has become of a KvUser.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Outcome {
    /// The request, with `is_owner` brought up to date.
    pub user: DelegatedUser,
    pub verdict: Verdict,
}

/// The KvUsers' share of one synchronization of the user table.
#[derive(Debug, Default)]
pub(crate) struct Assignment {
    outcomes: Vec<Outcome>,
    /// The users of the spec that must be deleted first, because a KvUser owned their name.
    withheld: BTreeSet<String>,
    /// The users that stay unchanged because the KvUsers are not known yet.
    kept: Vec<String>,
}

impl Assignment {
    /// `users` is `None` if the KvUsers are not known yet. `previous` are the outcomes of the last synchronization, which
    /// are more recent than the statuses.
    pub fn new(
        users: Option<&[DelegatedUser]>,
        previous: &[Outcome],
        spec: &[Wanted],
        table: &Table,
    ) -> Self {
        let managed = table.given_since(&Table::default());
        let is_in_spec = |name: &str| spec.iter().any(|user| user.name == name);
        let Some(users) = users else {
            let others = managed.rules().map(|(name, _)| name).filter(|name| !is_in_spec(name));
            return Self { kept: others.map(str::to_owned).collect(), ..Self::default() };
        };
        let owners = previous.iter().map(|outcome| &outcome.user).filter(|user| user.is_owner);
        let mut withheld: BTreeSet<_> =
            owners.map(|user| user.wanted.name.clone()).filter(|name| is_in_spec(name)).collect();
        let mut outcomes = Vec::new();
        for user in users {
            let name = &user.wanted.name;
            let was_owner = is_owner(user, previous);
            let verdict = if is_in_spec(name) {
                withheld.extend(was_owner.then(|| name.clone()));
                Verdict::DefinedInSpec
            } else if table.rules_of(name).is_none() {
                Verdict::Applied
            } else if managed.rules_of(name).is_none() {
                Verdict::CreatedByClient
            } else if was_owner {
                Verdict::Applied
            } else {
                Verdict::Waiting
            };
            outcomes.push(Outcome { user: user.clone(), verdict });
        }
        Self { outcomes, withheld, kept: Vec::new() }
    }

    /// All users that the table should have.
    pub fn with_spec(&self, spec: &[Wanted]) -> Vec<Wanted> {
        let spec = spec.iter().filter(|user| !self.withheld.contains(&user.name)).cloned();
        let kept = self.kept.iter().map(|name| Wanted { name: name.clone(), rules: None, passwords: None });
        let delegated = self.outcomes.iter().filter_map(|Outcome { user, verdict }| match verdict {
            Verdict::Applied => Some(user.wanted.clone()),
            Verdict::Refused(_) => Some(Wanted { rules: None, ..user.wanted.clone() }),
            Verdict::Waiting | Verdict::DefinedInSpec | Verdict::CreatedByClient => None,
        });
        spec.chain(kept).chain(delegated).collect()
    }

    /// Marks the users for whose name `why` returns an error. They keep their previous rules.
    pub fn refuse(&mut self, why: impl Fn(&str) -> Option<String>) {
        for outcome in self.outcomes.iter_mut().filter(|outcome| outcome.verdict == Verdict::Applied) {
            if let Some(why) = why(&outcome.user.wanted.name) {
                outcome.verdict = Verdict::Refused(why);
            }
        }
    }

    /// Whether this synchronization deletes a user that the next one must create for its new owner.
    pub fn needs_another_round(&self) -> bool {
        !self.withheld.is_empty() || self.outcomes.iter().any(|outcome| outcome.verdict == Verdict::Waiting)
    }

    /// The outcomes, given the table that resulted from [`Self::with_spec`].
    pub fn into_outcomes(mut self, table: &Table) -> Vec<Outcome> {
        for Outcome { user, verdict } in &mut self.outcomes {
            user.is_owner = matches!(verdict, Verdict::Applied | Verdict::Refused(_))
                && table.rules_of(&user.wanted.name).is_some();
        }
        self.outcomes
    }
}

fn is_owner(user: &DelegatedUser, previous: &[Outcome]) -> bool {
    let known = previous.iter().find(|outcome| outcome.user.wanted.name == user.wanted.name);
    known.map_or(user.is_owner, |known| known.user.is_owner && known.user.uid == user.uid)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wanted(name: &str, password: &str) -> Wanted {
        Wanted { name: name.into(), rules: Some("+get".into()), passwords: Some(vec![password.into()]) }
    }

    /// A KvUser whose password is its UID.
    fn user(uid: &str, is_owner: bool) -> DelegatedUser {
        DelegatedUser { uid: uid.into(), wanted: wanted("app", uid), is_owner }
    }

    #[derive(Default)]
    struct Engine {
        table: Table,
        outcomes: Vec<Outcome>,
    }

    impl Engine {
        /// Synchronizes once, and returns the rules of the user `app`.
        fn round(&mut self, users: Option<&[DelegatedUser]>, spec: &[Wanted]) -> Option<String> {
            let assignment = Assignment::new(users, &self.outcomes, spec, &self.table);
            self.table.give(&assignment.with_spec(spec), 1000, 1);
            self.outcomes = assignment.into_outcomes(&self.table);
            self.table.rules_of("app").map(str::to_owned)
        }

        fn with_user() -> Self {
            let mut engine = Self::default();
            assert_eq!(engine.round(Some(&[user("a", false)]), &[]).unwrap(), "on +get #a");
            engine
        }
    }

    #[test]
    fn a_user_stays_until_its_object_is_known_to_be_deleted() {
        let mut engine = Engine::with_user();
        assert!(engine.round(Some(&[user("a", false)]), &[]).is_some(), "the status is not written yet");
        engine.outcomes.clear();
        assert!(engine.round(None, &[]).is_some(), "the operator has restarted");
        assert!(engine.round(Some(&[user("a", true)]), &[]).is_some());
        assert_eq!(engine.round(Some(&[]), &[]), None);
    }

    #[test]
    fn the_next_owner_of_a_name_does_not_inherit_the_password() {
        let mut engine = Engine::with_user();
        assert_eq!(engine.round(Some(&[user("b", false)]), &[]), None);
        assert_eq!(engine.round(Some(&[user("b", false)]), &[]).unwrap(), "on +get #b");

        for users in [vec![user("a", true)], vec![]] {
            let (mut engine, spec) = (Engine::with_user(), [wanted("app", "spec")]);
            assert_eq!(engine.round(Some(&users), &spec), None);
            assert_eq!(engine.round(Some(&users), &spec).unwrap(), "on +get #spec");
        }
    }

    #[test]
    fn users_of_the_spec_and_of_clients_are_never_changed() {
        let (mut engine, spec) = (Engine::default(), [wanted("app", "spec")]);
        engine.round(Some(&[]), &spec);
        assert_eq!(engine.round(Some(&[user("a", false)]), &spec).unwrap(), "on +get #spec");
        assert_eq!(engine.outcomes[0].verdict, Verdict::DefinedInSpec);

        let mut engine = Engine::default();
        engine.table.change("app", Some("on #client".into()), 1).unwrap();
        assert_eq!(engine.round(Some(&[user("a", true)]), &[]).unwrap(), "on #client");
        assert_eq!(engine.outcomes[0].verdict, Verdict::CreatedByClient);
        assert_eq!(engine.round(Some(&[]), &[]).unwrap(), "on #client");
    }
}
