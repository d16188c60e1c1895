//! Runs non-cluster-aware clients in a pod.

use std::process::Stdio;
use std::time::Duration;

use kv_e2e::cluster::Result;
use kv_e2e::cluster::kind::Kind;
use kv_e2e::plain::Report;
use kv_e2e::scenario::SETTLE_WITHIN;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};

/// Clients that check every reply against their earlier writes.
pub struct Clients {
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Clients {
    pub async fn start(kind: &Kind, service: &str) -> Result<Self> {
        Self::with_timeout(kind, service, SETTLE_WITHIN).await
    }

    /// Starts clients that reconnect if they get no reply within `timeout`.
    pub async fn with_timeout(kind: &Kind, service: &str, timeout: Duration) -> Result<Self> {
        let (address, timeout) = (format!("{service}:6379"), timeout.as_secs().to_string());
        let line = [
            "/kv-e2e",
            "plain",
            "--address",
            &address,
            "--timeout",
            &timeout,
            "--password-file",
            "/auth/password",
        ];
        let mut command = kind.client_command(&line).await?;
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn()?;
        let output = BufReader::new(process.stdout.take().unwrap()).lines();
        Ok(Self { process, output })
    }

    /// Waits until each client has made more requests, and prints the longest wait since the last call.
    pub async fn go_on(&mut self, after: &str) -> Result<()> {
        self.process.stdin.as_mut().unwrap().write_all(b"\n").await?;
        println!(
            "{after}: the longest wait was {} ms",
            self.output.next_line().await?.expect("clients that run")
        );
        Ok(())
    }

    /// Stops the clients.
    pub async fn finish(mut self) -> Result<Report> {
        drop(self.process.stdin.take());
        let report: Report =
            serde_json::from_str(&self.output.next_line().await?.expect("a report")).unwrap();
        println!("{report:?}");
        Ok(report)
    }

    /// Stops the clients, and asserts that they saw no error and lost no write.
    pub async fn finish_without_errors(self) -> Result<Report> {
        let report = self.finish().await?;
        assert!(report.failures.is_empty() && report.uncertain.is_empty(), "{report:#?}");
        Ok(report)
    }
}
