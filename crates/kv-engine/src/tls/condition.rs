//! Builds the Secure condition from the results of TLS handshakes.

use std::collections::BTreeMap;

use kv_plan::condition::{Condition, ConditionType};
use kv_tls::Mode;

use super::nodes::{Handshakes, Node, Shown};
use crate::certificates::{State, date};

const NO_CERTIFICATE: &str = "NoCertificate";
const ENABLING: &str = "EnablingTls";
const DISABLING: &str = "DisablingTls";

/// The event message to emit if `after` serves a different certificate than `before`.
pub(super) fn renewal(before: Option<&State>, after: Option<&State>) -> Option<String> {
    let (before, after) = (&before?.current, &after?.current);
    let of = if before.authorities == after.authorities { "" } else { " from a new CA" };
    (before.certificate != after.certificate).then(|| {
        format!("the nodes are switching to a new certificate{of}, valid until {}", date(after.ends))
    })
}

/// The inputs to the condition, other than the TLS state.
pub(super) struct Seen<'a> {
    pub goal: Option<Mode>,
    pub requires_certificates: bool,
    pub nodes: &'a [Node],
    pub handshakes: &'a Handshakes,
    pub problem: Option<&'a String>,
    pub now: i64,
}

impl Seen<'_> {
    /// Returns the condition, and whether the cluster is still transitioning to the spec's TLS mode.
    pub fn condition(&self, state: Option<&State>) -> (Condition, bool) {
        let (status, reason, message) = match state.filter(|state| state.mode.is_some()) {
            Some(state) => self.judge(state),
            None if self.goal.is_none() => {
                (false, DISABLING, "the nodes are restarting without TLS".to_owned())
            }
            None => (
                false,
                NO_CERTIFICATE,
                self.problem.cloned().unwrap_or_else(|| "the first certificate is being issued".into()),
            ),
        };
        let is_moving = [NO_CERTIFICATE, ENABLING, DISABLING].contains(&reason);
        (Condition { kind: ConditionType::Secure, status, reason: reason.to_owned(), message }, is_moving)
    }

    fn judge(&self, state: &State) -> (bool, &'static str, String) {
        let digest = state.digest();
        let lagging: Vec<_> = self.nodes.iter().filter(|node| node.lags(&digest)).collect();
        let refuses = self.goal == Some(Mode::Require);
        let differs = |node: &Node| node.tls.as_ref().is_none_or(|tls| tls.refuses_plaintext != refuses);
        if state.mode != self.goal || self.nodes.iter().any(|node| node.answers() && differs(node)) {
            let (reason, way) = match self.goal {
                None => (DISABLING, "away from TLS"),
                Some(Mode::Require) => (ENABLING, "to TLS only"),
                Some(_) => (ENABLING, "to TLS with plaintext allowed"),
            };
            let behind: Vec<_> = self.nodes.iter().filter(|node| !node.has(&digest)).collect();
            return (false, reason, format!("the nodes are switching {way}{}", waiting(&behind)));
        }
        let mut groups: BTreeMap<Option<&Shown>, Vec<&Node>> = BTreeMap::new();
        for node in self.nodes {
            groups.entry(self.handshakes.of(node)).or_default().push(node);
        }
        let shown = || groups.keys().flatten();
        let lines: Vec<_> = groups.iter().rev().map(|(shown, nodes)| self.line(*shown, nodes)).collect();
        let seen = lines.join("; ");
        if shown().next().is_none() {
            (false, "NotSeen", "no node has responded to a TLS handshake yet".to_owned())
        } else if shown().any(|shown| shown.is_err()) {
            (false, "HandshakeFailed", seen)
        } else if shown().any(|shown| matches!(shown, Ok((_, ends)) if *ends < self.now)) {
            (false, "CertificateExpired", seen)
        } else if self.requires_certificates
            && !state.clients.as_ref().is_some_and(|clients| clients.required)
        {
            (false, "ClientsNotChecked", format!("{seen}; spec.tls.clientCertificates is not in effect yet"))
        } else if !refuses {
            (false, "PlaintextAllowed", format!("{seen}; spec.tls.plaintext allows clients without TLS"))
        } else if let Some(from) = state.next_from().filter(|from| *from > self.now) {
            (
                true,
                "Renewing",
                format!(
                    "{seen}; a certificate from a new CA takes effect at {} (spec.tls.caGracePeriod)",
                    date(from)
                ),
            )
        } else if state.is_renewing() || lagging.iter().any(|node| node.answers()) {
            (true, "Renewing", format!("{seen}{}", waiting(&lagging)))
        } else {
            (true, "TlsOnly", seen)
        }
    }

    fn line(&self, shown: Option<&Shown>, nodes: &[&Node]) -> String {
        let who = if nodes.len() == self.nodes.len() && nodes.len() > 1 {
            format!("all {} nodes", nodes.len())
        } else {
            names(nodes)
        };
        match shown {
            Some(Ok((serial, ends))) => {
                format!("{who} presented certificate {serial}, valid until {}", date(*ends))
            }
            Some(Err(why)) => format!("the handshake with {who} failed: {why}"),
            None => format!("{who} did not respond to the handshake"),
        }
    }
}

fn waiting(nodes: &[&Node]) -> String {
    if nodes.is_empty() { String::new() } else { format!("; waiting for {}", names(nodes)) }
}

fn names(nodes: &[&Node]) -> String {
    const SHOWN: usize = 3;
    let shown = nodes.iter().take(SHOWN).map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
    if nodes.len() > SHOWN { format!("{shown} and {} more", nodes.len() - SHOWN) } else { shown }
}
