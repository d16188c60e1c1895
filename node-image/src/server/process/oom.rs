//! `oom-score-adj`: controls how likely the kernel's OOM killer is to pick this process.

use std::io;

use kv_types::directive::Settings;

use super::Process;
use crate::config::Config;
use crate::replication::ParentLink;
use crate::warning;

const FILE: &str = "/proc/self/oom_score_adj";

/// The kernel accepts scores in `-LIMIT..=LIMIT`.
const LIMIT: i32 = 1000;

/// Why the score could not be changed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ScoreError {
    #[error("oom-score-adj-values takes three numbers, whose values must be between -2000 and 2000")]
    Values,
    #[error("Failed to set current oom_score_adj: {0}; only a privileged process may lower its score")]
    System(#[from] io::Error),
}

/// State of the OOM score adjustment.
#[derive(Debug, Default)]
pub(super) struct Score {
    /// The score before the adjustment; `None` while there is no adjustment.
    original: Option<i32>,
    /// Whether the node was a replica when the score was last set.
    as_replica: bool,
}

/// The value of `oom-score-adj-values` for a role.
fn value_for(settings: &Settings, is_replica: bool) -> Result<i32, ScoreError> {
    let parse =
        |word: &String| word.parse::<i32>().ok().filter(|value| (-2 * LIMIT..=2 * LIMIT).contains(value));
    match settings.words("oom-score-adj-values").iter().map(parse).collect::<Vec<_>>().as_slice() {
        [Some(master), Some(replica), Some(_)] => Ok(if is_replica { *replica } else { *master }),
        _ => Err(ScoreError::Values),
    }
}

fn read() -> io::Result<i32> {
    std::fs::read_to_string(FILE)?.trim().parse().map_err(io::Error::other)
}

impl Score {
    fn set(&mut self, settings: &Settings, is_replica: bool) -> Result<(), ScoreError> {
        self.as_replica = is_replica;
        let (mode, value) = (settings.text("oom-score-adj"), value_for(settings, is_replica)?);
        let original = match self.original {
            None if mode == "no" => return Ok(()),
            None => read()?,
            Some(original) => original,
        };
        let score = match mode {
            "no" => original,
            "absolute" => value,
            _ => original + value,
        };
        std::fs::write(FILE, score.clamp(-LIMIT, LIMIT).to_string())?;
        self.original = (mode != "no").then_some(original);
        Ok(())
    }
}

impl Process {
    /// Applies the score that `settings` specifies for the node's role. Fails if the values are invalid or
    /// the kernel rejects the score.
    pub(crate) fn set_oom_score(
        &mut self,
        upstream: Option<&ParentLink>,
        settings: &Settings,
    ) -> Result<(), ScoreError> {
        self.score.set(settings, upstream.is_some())
    }

    /// Applies the score from the current settings. Failures are only logged.
    pub(crate) fn restore_oom_score(&mut self, config: &Config, upstream: Option<&ParentLink>) {
        if let Err(error) = self.score.set(&config.settings, upstream.is_some()) {
            warning!("{error}");
        }
    }

    /// Called periodically to update the score after a role change.
    pub(in crate::server) fn tick_oom_score(&mut self, config: &Config, upstream: Option<&ParentLink>) {
        let score = &self.score;
        if score.original.is_some() && score.as_replica != upstream.is_some() {
            self.restore_oom_score(config, upstream);
        }
    }
}
