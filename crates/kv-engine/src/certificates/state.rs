//! A cluster's persistent TLS state and its transitions.
//!
//! Nodes load a change at different times, so each must interoperate with peers that are one step ahead or
//! behind. A new certificate is therefore first announced, then served, and only then is its predecessor
//! dropped. The mode also changes one step at a time: off, `Accept`, `Prefer`, `Require`.

use std::collections::BTreeSet;

use kv_tls::{Bundle, ClientCertificates, Mode};
use kv_types::digest::digest;
use serde::{Deserialize, Serialize};

use super::authority::OwnCa;
use super::issued::Issued;
use crate::provider::SecretValues;

/// The Secret key that nodes read.
pub const BUNDLE: &str = "node.json";

/// The Secret key that only the operator reads.
const STATE: &str = "state.json";

/// The Secret key for a CA inherited from a previous cluster, used before any state exists.
const INHERITED_CA: &str = "ca.json";

/// Maximum number of replaced certificates that stay trusted while a node is unreachable.
const MAX_FORMER: usize = 3;

/// A pending certificate is served at least this many seconds before the current one expires.
const LAST_MINUTES: i64 = 300;

/// The TLS state of a cluster.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    revision: u64,
    /// The nodes' TLS mode, or `None` once TLS has been disabled and nodes start without it.
    pub mode: Option<Mode>,
    /// The certificate that nodes serve.
    pub current: Issued,
    next: Option<Next>,
    former: Vec<Issued>,
    /// Client certificate verification settings.
    pub clients: Option<ClientCertificates>,
    /// The operator-managed CA, if the cluster ever had one. It is retained so that clients still trust it if
    /// it is used again.
    pub own: Option<OwnCa>,
    /// Whether a cert-manager Certificate may exist.
    pub is_ordered: bool,
}

/// An announced certificate and the earliest time at which it may be served.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Next {
    issued: Issued,
    from: i64,
}

/// The desired state according to the spec and its Secrets.
#[derive(Clone)]
pub struct Goal {
    /// The mode; `None` for no TLS.
    pub mode: Option<Mode>,
    /// The certificate.
    pub issued: Issued,
    /// Client certificate verification settings.
    pub clients: Option<ClientCertificates>,
    /// Delay in seconds before a certificate from a new CA is served.
    pub grace: i64,
}

/// How far the current state has rolled out to the nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Uptake {
    /// A responsive node still has an older state.
    Partial,
    /// All responsive TLS nodes have loaded the current state.
    Answering,
    /// All running TLS nodes have loaded the current state. Stopped nodes load it at startup.
    Running,
    /// All nodes use TLS and have loaded the current state.
    All,
}

/// The stored state cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the key {STATE} is corrupt; restore the Secret, or delete it to get a new one")]
pub struct DamagedState;

impl State {
    /// The initial state. Unless `at_once` is set, it starts in `Accept` mode, because nodes may be running
    /// without TLS.
    #[must_use]
    pub fn first(goal: Goal, at_once: bool) -> Self {
        Self {
            revision: 1,
            mode: if at_once { goal.mode } else { Some(Mode::Accept) },
            current: goal.issued,
            next: None,
            former: Vec::new(),
            clients: goal.clients,
            own: None,
            is_ordered: false,
        }
    }

    /// Returns the next state towards `goal`. The state is unchanged while waiting for nodes, and once the
    /// goal is reached.
    #[must_use]
    pub fn step(&self, goal: Goal, uptake: Uptake, now: i64) -> Self {
        let mut state =
            Self { mode: next_mode(self.mode, goal.mode, uptake), clients: goal.clients, ..self.clone() };
        if uptake >= Uptake::Running {
            state.former.clear();
        }
        let issued = goal.issued;
        // While TLS is off, nothing depends on the current certificate.
        if self.mode.is_none() || issued.certificate == self.current.certificate {
            (state.current, state.next) = (issued, None);
        } else {
            let known = &self.current.authorities;
            let is_known = *known == issued.authorities || issued.is_trusted_by(known, now);
            let from = if is_known { now } else { (now + goal.grace).min(self.current.ends - LAST_MINUTES) };
            let announced = self.next.as_ref().filter(|next| next.issued.authorities == issued.authorities);
            let from = announced.map_or(from, |next| next.from.min(from));
            if announced.is_some_and(|next| next.issued == issued)
                && uptake >= Uptake::Answering
                && now >= from
            {
                state.former.insert(0, Issued { key: String::new(), ..self.current.clone() });
                state.former.truncate(MAX_FORMER);
                (state.current, state.next) = (issued, None);
            } else {
                state.next = Some(Next { issued, from });
            }
        }
        state.revision += u64::from(state.bundle() != self.bundle());
        state
    }

    /// The announced certificate if there is one, otherwise the one being served.
    #[must_use]
    pub fn newest(&self) -> &Issued {
        self.next.as_ref().map_or(&self.current, |next| &next.issued)
    }

    /// The earliest time at which the announced certificate, if any, may be served.
    #[must_use]
    pub fn next_from(&self) -> Option<i64> {
        self.next.as_ref().map(|next| next.from)
    }

    /// Whether more than one certificate is trusted.
    #[must_use]
    pub fn is_renewing(&self) -> bool {
        self.others().next().is_some()
    }

    fn others(&self) -> impl Iterator<Item = &Issued> {
        self.next.iter().map(|next| &next.issued).chain(&self.former)
    }

    /// The part of the state that is distributed to nodes.
    #[must_use]
    pub fn bundle(&self) -> Bundle {
        Bundle {
            revision: self.revision,
            mode: self.mode.unwrap_or(Mode::Accept),
            certificate: self.current.certificate.clone(),
            key: self.current.key.clone(),
            peers: self.others().map(|other| other.certificate.clone()).collect(),
            clients: self.clients.clone(),
        }
    }

    /// The digest that a node reports when it has this state.
    #[must_use]
    pub fn digest(&self) -> String {
        digest(&json(&self.bundle()))
    }

    /// The CAs of all certificates that a node may serve now or soon, in PEM.
    #[must_use]
    pub fn authorities(&self) -> String {
        let mut seen = BTreeSet::new();
        let all = std::iter::once(&self.current).chain(self.others());
        all.map(|issued| issued.authorities.as_str()).filter(|text| seen.insert(*text)).collect()
    }

    /// The values of the Secret that stores the state.
    #[must_use]
    pub fn to_secret(&self) -> SecretValues {
        [(STATE.to_owned(), json(self)), (BUNDLE.to_owned(), json(&self.bundle()))].into()
    }

    /// Secret values that pass only this state's CA on to a new state. Returns `None` if there is no
    /// operator-managed CA.
    #[doc(hidden)]
    pub fn only_ca(&self) -> Option<SecretValues> {
        self.own.as_ref().map(|own| [(INHERITED_CA.to_owned(), json(own))].into())
    }

    /// Reads a previous cluster's CA from a Secret that has no state yet.
    #[doc(hidden)]
    pub fn inherited_ca(values: Option<&SecretValues>) -> Option<OwnCa> {
        serde_json::from_slice(values?.get(INHERITED_CA)?).ok()
    }

    /// The state in a Secret; `None` if the Secret holds none.
    ///
    /// # Errors
    /// If the state is damaged.
    pub fn of_secret(values: Option<&SecretValues>) -> Result<Option<Self>, DamagedState> {
        let Some(text) = values.and_then(|values| values.get(STATE)) else { return Ok(None) };
        let state: Self = serde_json::from_slice(text).map_err(|_| DamagedState)?;
        state.bundle().client().map_err(|_| DamagedState)?;
        Ok(Some(state))
    }
}

fn next_mode(mode: Option<Mode>, goal: Option<Mode>, uptake: Uptake) -> Option<Mode> {
    let (next, needs) = match (mode, goal > mode) {
        _ if mode == goal => return mode,
        (None, _) => (Some(Mode::Accept), Uptake::Partial),
        // A node that is down might come back without TLS.
        (Some(Mode::Accept), true) => (Some(Mode::Prefer), Uptake::All),
        (Some(Mode::Accept), false) => (None, Uptake::Running),
        (Some(Mode::Prefer), true) => (Some(Mode::Require), Uptake::Running),
        (Some(Mode::Prefer), false) => (Some(Mode::Accept), Uptake::Running),
        (Some(Mode::Require), _) => (Some(Mode::Prefer), Uptake::Partial),
    };
    if uptake >= needs { next } else { mode }
}

fn json(value: &impl Serialize) -> Vec<u8> {
    // Serialization cannot fail, because the values contain only strings and numbers.
    serde_json::to_vec(value).unwrap_or_default()
}
