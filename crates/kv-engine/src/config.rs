//! Selects the `spec.config` directives that can change at runtime, and reports those that have no effect.

use std::collections::BTreeMap;

use kv_types::digest::digest;
use kv_types::directive::{Change, lookup, without_effect};

use crate::provider::Login;

/// The live directives of a spec as the JSON text that `KV CONFIG` sends.
#[derive(Clone, PartialEq, Eq)]
pub struct LiveConfig {
    /// A JSON object: name → value.
    pub text: String,
    /// The digest that a node reports once it has applied this text.
    pub digest: String,
}

/// Selects the directives that can change at runtime, and adds the source credentials and the slot migration
/// rate limit.
pub(crate) fn live(
    config: &BTreeMap<String, String>,
    move_rate: Option<u64>,
    login: Option<&Login>,
) -> LiveConfig {
    let object: serde_json::Map<_, _> = config
        .iter()
        .filter(|(name, _)| lookup(name).is_some_and(|directive| directive.change == Change::Live))
        .map(|(name, value)| (name.clone(), value.clone()))
        .chain(login.into_iter().flat_map(given))
        .chain(move_rate.map(|rate| ("kv-move-rate".to_owned(), rate.to_string())))
        .map(|(name, value)| (name, serde_json::Value::String(value)))
        .collect();
    let text = serde_json::Value::Object(object).to_string();
    let digest = digest(text.as_bytes());
    LiveConfig { text, digest }
}

/// Converts source credentials to directives.
fn given(login: &Login) -> impl Iterator<Item = (String, String)> {
    let (certificate, key) = login.certificate.clone().unzip();
    let all = [
        ("masterauth", login.password.clone()),
        ("masteruser", login.username.clone()),
        ("kv-source-ca", login.authorities.clone()),
        ("kv-source-cert", certificate),
        ("kv-source-key", key),
    ];
    all.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?)))
}

/// The no-op directives that were last reported.
#[derive(Debug, Default)]
pub struct Idle(Vec<&'static str>);

impl Idle {
    /// Returns a message listing the no-op directives in `config`, if the list has changed.
    pub fn news(&mut self, config: &BTreeMap<String, String>) -> Option<String> {
        let idle = without_effect(config);
        let news = idle != self.0 && !idle.is_empty();
        self.0 = idle;
        news.then(|| {
            format!("these directives in spec.config are accepted but have no effect: {}", self.0.join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directives_that_do_nothing_are_told_once() {
        let config = |names: &[&str]| names.iter().map(|name| ((*name).to_owned(), "4".to_owned())).collect();
        let mut idle = Idle::default();
        assert_eq!(idle.news(&config(&["maxclients"])), None);
        let reported = idle.news(&config(&["activedefrag", "maxclients"]));
        assert!(reported.is_some_and(|reported| reported.ends_with(": activedefrag")));
        assert_eq!(idle.news(&config(&["activedefrag"])), None, "it was told");
        assert_eq!(idle.news(&config(&[])), None);
        assert!(idle.news(&config(&["activedefrag"])).is_some(), "once more after it was gone");
    }

    #[test]
    fn only_live_directives_are_sent_in_order_of_their_name() {
        let config = [("maxmemory", "1mb"), ("databases", "4"), ("loglevel", "debug")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .into();
        assert_eq!(live(&config, None, None).text, r#"{"loglevel":"debug","maxmemory":"1mb"}"#);
        let login = Login { password: Some("secret".into()), ..Login::default() };
        assert_eq!(
            live(&BTreeMap::new(), Some(7), Some(&login)).text,
            r#"{"kv-move-rate":"7","masterauth":"secret"}"#
        );
    }
}
