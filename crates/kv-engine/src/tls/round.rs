//! One TLS reconciliation round: reads the Secrets, stores the next state, publishes the CAs and prompts the
//! nodes to load the change.

use std::fmt;
use std::sync::Arc;

use futures::{StreamExt, stream};
use kv_api::Plaintext;
use kv_tls::{ClientCertificates, Mode, UserFrom};

use super::Facts;
use super::nodes::{AT_A_TIME, Handshakes};
use crate::certificates::{self, BadSecret, DesiredTls, Goal, Issued, Order, OwnCa, State};
use crate::provider::{Platform, SecretValues};

/// A TLS reconciliation round that is about to run.
pub(super) struct Round<P> {
    pub provider: Arc<P>,
    pub cluster: String,
    pub facts: Facts,
    /// The last state known to be stored. Used to recover if the Secret has been deleted.
    pub state: Option<Arc<State>>,
    /// Whether the initial state may start directly in the spec's mode.
    pub at_once: bool,
    /// Whether the round was triggered by its timer. Only then are lagging nodes prompted again.
    pub is_due: bool,
    pub problems: Vec<String>,
}

/// The result of a TLS reconciliation round.
pub struct Outcome {
    pub(super) facts: Facts,
    pub(super) state: Option<Arc<State>>,
    pub(super) handshakes: Handshakes,
    pub(super) was_due: bool,
    /// Why parts of the spec could not be applied. The cluster keeps its previous settings for them.
    pub(super) problems: Vec<String>,
}

impl fmt::Debug for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outcome").field("problems", &self.problems).finish_non_exhaustive()
    }
}

/// Returns the TLS mode that the spec requests.
pub(super) fn mode(wanted: Option<&DesiredTls>) -> Option<Mode> {
    wanted.map(|wanted| match wanted.spec.plaintext {
        Plaintext::Allow => Mode::Prefer,
        Plaintext::Refuse => Mode::Require,
    })
}

impl<P: Platform> Round<P> {
    pub async fn run(mut self, mut handshakes: Handshakes) -> Outcome {
        let before = self.state.clone();
        self.advance().await;
        if let Some(state) = self.state.clone() {
            self.publish(&state).await;
            if self.is_due || self.state != before {
                let digest = state.digest();
                let lagging = self.facts.nodes.iter().filter(|node| node.lags(&digest));
                let lagging = lagging.map(|node| &node.name).chain(self.facts.lagging_proxies(&digest));
                let hurried: Vec<_> = lagging.map(|name| self.provider.hurry(name)).collect();
                stream::iter(hurried).buffer_unordered(AT_A_TIME).collect::<()>().await;
            }
            handshakes = handshakes.renewed(&self.facts.nodes, &state).await;
        }
        let refusals = self.facts.nodes.iter().filter_map(|node| {
            Some(format!(
                "{} is still using its old certificates: {}",
                node.name,
                node.tls.as_ref()?.error.as_ref()?
            ))
        });
        self.problems.extend(refusals);
        Outcome {
            facts: self.facts,
            state: self.state,
            handshakes,
            was_due: self.is_due,
            problems: self.problems,
        }
    }

    /// Returns the `Ok` value, or records the error as a problem prefixed with `subject`.
    fn note<T>(&mut self, subject: &str, result: Result<T, impl fmt::Display>) -> Option<T> {
        result.map_err(|error| self.problems.push(format!("{subject}: {error}"))).ok()
    }

    /// Stores the next state. Returns `None` if there is none, or it could not be stored.
    async fn advance(&mut self) -> Option<()> {
        let name = certificates::state_secret(&self.cluster);
        let stored = self.provider.own_secret(&name).await;
        let stored = self.note("spec.tls", stored)?;
        let found = State::of_secret(stored.as_ref());
        let found = if self.state.is_some() {
            found.unwrap_or(None)
        } else {
            self.note(&format!("Secret {name}"), found)?
        };
        self.state = found.map(Arc::new).or(self.state.take());
        let next = self.next(State::inherited_ca(stored.as_ref())).await?;
        let values = next.to_secret();
        if stored
            .as_ref()
            .is_none_or(|stored| values.iter().any(|(key, value)| stored.get(key) != Some(value)))
        {
            let written = self.provider.write_secret(&name, &values, stored.as_ref()).await;
            self.note("spec.tls", written).filter(|written| *written)?;
        }
        self.state = Some(Arc::new(next));
        Some(())
    }

    /// Computes the next state. Parts of the spec that cannot be resolved keep their current values. If TLS
    /// is not enabled yet, any such part blocks the whole change.
    async fn next(&mut self, inherited: Option<OwnCa>) -> Option<State> {
        let now = jiff::Timestamp::now().as_second();
        let (state, wanted) = (self.state.clone(), self.facts.wanted.clone());
        let mut own = state.as_ref().and_then(|state| state.own.clone()).or(inherited);
        let (issued, clients) = match &wanted {
            Some(wanted) => (self.certificate(wanted, &mut own, now).await, self.clients(&wanted.spec).await),
            // The state was lost. Telling the nodes to accept plaintext requires a bundle, which must contain
            // some certificate.
            None if state.is_none() => {
                let order = Order { cluster: self.cluster.clone(), lifetime: 24 * 3600, ..Order::default() };
                (Some(self.note("spec.tls", OwnCa::renewed(None, order, now))?.issued), Some(None))
            }
            None => (None, None),
        };
        let running = state.as_ref().filter(|state| state.mode.is_some());
        let goal = Goal {
            mode: mode(wanted.as_deref()),
            issued: issued.or_else(|| Some(running?.newest().clone()))?,
            clients: clients.or_else(|| Some(running?.clients.clone()))?,
            grace: wanted.as_ref().map_or(i64::from(u32::MAX), |wanted| wanted.grace()),
        };
        let mut next = match &state {
            Some(state) => state.step(goal, self.facts.uptake(&state.digest()), now),
            None => State::first(goal, self.at_once && wanted.is_some()),
        };
        next.own = own;
        if wanted.is_some_and(|wanted| wanted.spec.issuer_ref.is_some()) {
            next.is_ordered = true;
        } else if next.is_ordered || state.is_none() {
            let withdrawn = self.provider.withdraw_order().await;
            next.is_ordered &= withdrawn.is_err();
        }
        Some(next)
    }

    /// The certificate that the spec requests, or `None` if it is currently unavailable.
    async fn certificate(
        &mut self,
        wanted: &DesiredTls,
        own: &mut Option<OwnCa>,
        now: i64,
    ) -> Option<Issued> {
        let order = wanted.order(&self.cluster, self.facts.hosts.clone());
        let running = self.state.clone().filter(|state| state.mode.is_some());
        let check = |values: &SecretValues| match (Issued::of_secret(values, now)?, &running) {
            (issued, Some(state)) => issued.succeeding(&state.current, &order.all_names(), now),
            (issued, None) => Ok(issued),
        };
        if let Some(secret) = &wanted.spec.secret_ref {
            return self.read("spec.tls.secretRef", &secret.name, check).await;
        }
        if let Some(issuer) = &wanted.spec.issuer_ref {
            let (field, name) = ("spec.tls.issuerRef", certificates::issued_secret(&self.cluster));
            let ordered = self.provider.order(issuer, &order).await;
            self.note(field, ordered);
            // A missing certificate is not a problem until issuance is overdue. An existing certificate stays
            // usable if its renewal fails.
            let values = self.provider.issued_certificate(&name).await;
            let values = self.note(field, values)??;
            return self.note(field, check(&values).map_err(|why| format!("Secret {name} {why}")));
        }
        let renewed = self.note("spec.tls", OwnCa::renewed(own.as_ref(), order, now))?;
        Some(own.insert(renewed).issued.clone())
    }

    /// The client certificate settings from the spec, or `None` if their CAs are currently unavailable.
    async fn clients(&mut self, spec: &kv_api::Tls) -> Option<Option<ClientCertificates>> {
        let Some(wanted) = &spec.client_certificates else { return Some(None) };
        let field = "spec.tls.clientCertificates.caSecretRef";
        Some(Some(ClientCertificates {
            authorities: self.read(field, &wanted.ca_secret_ref.name, certificates::authorities).await?,
            required: spec.requires_certificates(),
            user_from: wanted.user_from.map(|from| match from {
                kv_api::UserFrom::CommonName => UserFrom::CommonName,
                kv_api::UserFrom::Uri => UserFrom::Uri,
            }),
        }))
    }

    /// Reads and checks the Secret that a field names.
    async fn read<T>(
        &mut self,
        field: &str,
        name: &str,
        check: impl Fn(&SecretValues) -> Result<T, BadSecret>,
    ) -> Option<T> {
        let found = match self.provider.secret(name).await {
            Ok(Some(values)) => check(&values).map_err(|why| format!("Secret {name} {why}")),
            Ok(None) => Err(format!("Secret {name} does not exist")),
            Err(error) => Err(error.to_string()),
        };
        self.note(field, found)
    }

    /// Writes the Secret from which clients get the CAs.
    async fn publish(&mut self, state: &State) {
        let (name, authorities) = (certificates::ca_secret(&self.cluster), state.authorities().into_bytes());
        let written = match self.provider.own_secret(&name).await {
            Ok(Some(stored)) if stored.get(certificates::CA) == Some(&authorities) => return,
            Ok(stored) => {
                self.provider
                    .write_secret(
                        &name,
                        &[(certificates::CA.to_owned(), authorities)].into(),
                        stored.as_ref(),
                    )
                    .await
            }
            Err(error) => Err(error),
        };
        self.note("spec.tls", written);
    }
}
