//! A cache of the scripts that clients have sent.
//!
//! A client that has sent a script expects `EVALSHA` to work for the life of its connection. Behind the
//! proxy, another shard or a new master may not have the script, so each node connection loads a script
//! before first using it.

use std::sync::Arc;

use foldhash::HashMap;
use sha1::{Digest, Sha1};

use crate::plan::Calls;

/// A script's SHA-1, in lower-case hex.
pub type Sha = [u8; 40];

/// Maximum number of cached scripts. For uncached scripts, clients get `NOSCRIPT` and resend the source.
pub const MAX_SCRIPTS: usize = 4096;

/// Maximum total size of cached scripts, given the memory budget.
fn max_bytes(budget: usize) -> usize {
    (budget / 4).min(32 << 20)
}

/// Normalizes the SHA argument of a request.
pub fn sha(word: &[u8]) -> Option<Sha> {
    let mut sha: Sha = word.try_into().ok()?;
    sha.make_ascii_lowercase();
    Some(sha)
}

/// Computes a script's SHA.
pub fn sha_of(text: &[u8]) -> Sha {
    let mut sha = [0; 40];
    let nibbles = Sha1::digest(text).into_iter().flat_map(|byte| [byte >> 4, byte & 15]);
    for (digit, nibble) in sha.iter_mut().zip(nibbles) {
        *digit = if nibble < 10 { b'0' + nibble } else { b'a' + nibble - 10 };
    }
    sha
}

#[derive(Debug)]
struct Script {
    text: Arc<[u8]>,
    /// Whether a client has called the script by its SHA.
    is_used: bool,
    /// The commands that the script calls, computed on first use.
    calls: Option<Calls>,
}

/// Scripts, keyed by SHA.
#[derive(Debug, Default)]
pub struct Scripts {
    texts: HashMap<Sha, Script>,
    bytes: usize,
    /// Number of scripts that were never called by SHA.
    unused: usize,
}

impl Scripts {
    /// Caches a script. When the cache is full, evicts the scripts that were never called by SHA, because
    /// some applications generate a script per request.
    pub fn keep(&mut self, sha: Sha, text: &[u8], budget: usize) {
        let is_full =
            |all: &Self| all.texts.len() >= MAX_SCRIPTS || all.bytes + text.len() > max_bytes(budget);
        if self.texts.contains_key(&sha) {
            return;
        }
        if is_full(self) && self.unused > 0 {
            self.texts.retain(|_, script| script.is_used);
            (self.bytes, self.unused) = (self.texts.values().map(|script| script.text.len()).sum(), 0);
        }
        if !is_full(self) {
            self.texts.insert(sha, Script { text: text.into(), is_used: false, calls: None });
            self.bytes += text.len();
            self.unused += 1;
        }
    }

    pub fn has(&self, sha: &Sha) -> bool {
        self.texts.contains_key(sha)
    }

    /// Whether there is space for another script of typical size.
    pub fn has_room(&self, budget: usize) -> bool {
        self.texts.len() < MAX_SCRIPTS && self.bytes < max_bytes(budget) / 2
    }

    pub fn calls(&mut self, sha: &Sha) -> Option<Calls> {
        let Script { text, calls, .. } = self.texts.get_mut(sha)?;
        Some(*calls.get_or_insert_with(|| Calls::of(text)))
    }

    pub fn text(&mut self, sha: &Sha) -> Option<Arc<[u8]>> {
        let Script { text, is_used, .. } = self.texts.get_mut(sha)?;
        self.unused -= usize::from(!std::mem::replace(is_used, true));
        Some(Arc::clone(text))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_scripts_pushes_out_none_that_is_used() {
        let (mut scripts, used) =
            (Scripts::default(), sha(b"E0E1F9FABFC9D4800C877A703B823AC0578FF8DB").unwrap());
        scripts.keep(sha_of(b"return 1"), b"return 1", usize::MAX);
        assert!(scripts.text(&used).is_some());
        for n in 0..3 * MAX_SCRIPTS {
            let text = format!("return {n}.5");
            scripts.keep(sha_of(text.as_bytes()), text.as_bytes(), usize::MAX);
        }
        assert!(scripts.texts.len() <= MAX_SCRIPTS);
        assert_eq!(scripts.text(&used).as_deref(), Some(&b"return 1"[..]));
    }
}
