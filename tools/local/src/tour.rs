//! A guided tour of concurrent writes and siblings (paper: §4.4) and of surviving a zone outage (§4.5, §4.6).
//!
//! Each step prints an explanation and a `dynamoctl` command, runs the command, and shows and checks its
//! output.

use std::{
    path::PathBuf,
    process::{Output, Stdio},
    time::{SystemTime, UNIX_EPOCH},
};

use dynamo_local::{Error, LocalRing};
use tokio::{process::Command, sync::mpsc};

use crate::output::{self, print_line};

/// Locates the `dynamoctl` binary. The lookup is lazy because the first `make run` compiles `dynamoctl` while
/// the ring is already running.
#[derive(Debug, Clone)]
pub(crate) struct Ctl {
    dir: Option<PathBuf>,
}

/// How the tour advances to the next step.
pub(crate) enum Pace<'a> {
    /// Run all steps without pausing.
    Unattended,
    /// Wait for the Enter key.
    Enter(&'a mut mpsc::Receiver<String>),
}

/// The reason a tour ended early.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TourEnd {
    /// The user left the tour.
    #[error("left")]
    Quit,
    /// A command produced an unexpected result.
    #[error("the tour expected that {expected}, but {found}")]
    Unexpected { expected: String, found: String },
    #[error("the tour needs dynamoctl, which the first `make run` compiles while the ring runs: {0}")]
    NoCtl(Error),
    /// `dynamoctl` could not be run.
    #[error("cannot run {program}: {source}")]
    Ctl { program: String, source: std::io::Error },
    /// A node failed to start or stop.
    #[error(transparent)]
    Ring(#[from] Error),
}

/// The state of a running tour.
pub(crate) struct Tour<'a> {
    ring: &'a mut LocalRing,
    ctl: Ctl,
    pace: Pace<'a>,
    key: String,
}

/// The zone or node that the tour crashes. It is chosen so that quorums are still met.
enum Victim {
    Zone(String),
    Node(String),
}

impl Ctl {
    pub(crate) fn new(dir: Option<PathBuf>) -> Self {
        Self { dir }
    }

    /// Returns the first ring's [`Ctl::environment`], and each region's under names such as
    /// `DYNAMO_US_ADMIN`.
    pub(crate) fn environment_of_all(&self, rings: &[LocalRing]) -> Vec<(String, String)> {
        let mut variables = Vec::new();
        for (index, ring) in rings.iter().enumerate() {
            for (name, value) in self.environment(ring) {
                if let Some(region) = ring.region() {
                    let prefix = format!("DYNAMO_{}", region.to_uppercase());
                    variables.push((name.replacen("DYNAMO", &prefix, 1), value.clone()));
                }
                variables.extend((index == 0).then(|| (name.to_owned(), value)));
            }
        }
        variables
    }

    /// Returns the environment variables with which a client or `dynamoctl` connects to the ring.
    #[expect(clippy::unused_self, reason = "dynamoctl defines these variables")]
    pub(crate) fn environment(&self, ring: &LocalRing) -> Vec<(&'static str, String)> {
        let credentials = ring.credentials().map(|dir| dir.display().to_string());
        let mut variables = vec![
            ("DYNAMO_ENDPOINT", ring.endpoints().join(",")),
            ("DYNAMO_ADMIN", output::admins(ring)),
        ];
        variables.extend(credentials.map(|dir| ("DYNAMO_CREDENTIALS", dir)));
        variables
    }
}

impl<'a> Tour<'a> {
    pub(crate) fn new(ring: &'a mut LocalRing, ctl: Ctl, pace: Pace<'a>) -> Self {
        // Use a fresh key, because data from an earlier tour may still be there.
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let key = format!("basket-{}", now.as_secs() % 100_000);
        Self { ring, ctl, pace, key }
    }

    pub(crate) async fn run(&mut self) -> Result<(), TourEnd> {
        self.write_value().await?;
        self.write_concurrently().await?;
        self.resolve_siblings().await?;
        self.show_placement().await?;
        if let Some(victim) = self.victim() {
            self.print_page_url();
            self.crash(&victim).await?;
            self.restart(&victim).await?;
        } else {
            let quorum = self.ring.quorum();
            let factor = self.ring.layout().factor;
            print_line(format!(
                "\nWith N={factor} and quorums of {quorum} every replica is needed, so this ring cannot \
                 tolerate a node failure."
            ));
        }
        Ok(())
    }

    async fn write_value(&mut self) -> Result<(), TourEnd> {
        print_title(
            "1. Write a value. The coordinator sends it to the key's N replicas and waits for W \
             acknowledgements.",
        );
        let key = self.key.clone();
        self.ctl(&["set", &key, "milk"]).await?;
        self.ctl(&["get", &key]).await?;
        self.expect_value("milk").await
    }

    async fn write_concurrently(&mut self) -> Result<(), TourEnd> {
        self.wait_for_next_step().await?;
        print_title(
            "2. Concurrent writes. Two clients have both read `milk`, and each writes with the context \
             from that read.\n   Neither write may overwrite the other, so the store keeps both as \
             siblings (paper: §4.4).",
        );
        let context = self.context().await?;
        let key = self.key.clone();
        self.ctl(&["put", &key, "milk,bread", "--context", &context])
            .await?;
        self.ctl(&["put", &key, "milk,eggs", "--context", &context])
            .await?;
        let both = self.ctl(&["get", &key]).await?;
        for value in ["milk,bread", "milk,eggs"] {
            expect(
                both.contains(value),
                &format!("the siblings include {value}"),
                &both,
            )?;
        }
        Ok(())
    }

    async fn resolve_siblings(&mut self) -> Result<(), TourEnd> {
        self.wait_for_next_step().await?;
        print_title(
            "3. Resolve the conflict. Only the application knows how to combine siblings; here it takes \
             the union.\n   The context from the last get covers both siblings, so a put with that context \
             supersedes them.",
        );
        let context = self.context().await?;
        let key = self.key.clone();
        self.ctl(&["put", &key, "milk,bread,eggs", "--context", &context])
            .await?;
        self.ctl(&["get", &key]).await?;
        self.expect_value("milk,bread,eggs").await
    }

    async fn show_placement(&mut self) -> Result<(), TourEnd> {
        self.wait_for_next_step().await?;
        print_title(
            "4. Placement. The key's preference list names its replicas, in different zones where possible \
             (§4.3).",
        );
        let key = self.key.clone();
        self.ctl(&["preference-list", &key]).await.map(drop)
    }

    async fn crash(&mut self, victim: &Victim) -> Result<(), TourEnd> {
        self.wait_for_next_step().await?;
        let (Victim::Zone(name) | Victim::Node(name)) = victim;
        let headline = match victim {
            Victim::Zone(name) => format!("All of {name} crashes (kill -9)"),
            Victim::Node(name) => {
                format!("{name} crashes (kill -9; a whole zone holds too many replicas to lose)")
            }
        };
        print_title(&format!(
            "5. {headline}. Quorums are still met, so reads and writes continue."
        ));
        print_line(format!("ring> kill {name}"));
        self.ring.kill(name).await?;
        let key = self.key.clone();
        self.ctl(&["get", &key]).await?;
        self.expect_value("milk,bread,eggs").await?;
        let context = self.context().await?;
        self.ctl(&["put", &key, "milk,bread,eggs,tea", "--context", &context])
            .await?;
        self.ctl(&["get", &key]).await?;
        self.expect_value("milk,bread,eggs,tea").await?;
        self.ctl(&["members"]).await.map(drop)
    }

    async fn restart(&mut self, victim: &Victim) -> Result<(), TourEnd> {
        self.wait_for_next_step().await?;
        let (Victim::Zone(name) | Victim::Node(name)) = victim;
        print_title(&format!(
            "6. {name} restarts with its data. The outage did not change ring membership (§4.8.1)."
        ));
        print_line(format!("ring> start {name}"));
        self.ring.start_nodes(name).await?;
        self.ctl(&["status", "--all"]).await?;
        let key = self.key.clone();
        self.ctl(&["get", &key]).await?;
        self.expect_value("milk,bread,eggs,tea").await
    }

    fn victim(&self) -> Option<Victim> {
        let (layout, quorum) = (self.ring.layout(), self.ring.quorum());
        let nodes = self.ring.nodes();
        // Spare the first node, because it serves the web page that the user is watching.
        let (first, last) = (nodes.first()?, nodes.last()?);
        if layout.can_survive_zone_loss(quorum) {
            let another = nodes.iter().rev().find(|node| node.zone() != first.zone());
            Some(Victim::Zone(another.unwrap_or(last).zone().to_owned()))
        } else {
            (layout.factor > quorum).then(|| Victim::Node(last.member().to_owned()))
        }
    }

    /// Prints the URL of the web page on which the user can watch the outage.
    fn print_page_url(&self) {
        if let Some(first) = self.ring.nodes().first() {
            let http = first.addresses().http;
            print_line(format!(
                "\nNext, a part of the ring crashes. Open http://{http}/ in a browser to watch it."
            ));
        }
    }

    async fn wait_for_next_step(&mut self) -> Result<(), TourEnd> {
        let Pace::Enter(lines) = &mut self.pace else {
            return Ok(());
        };
        print_line("\n[Enter for the next step, q to leave the tour]");
        match lines.recv().await {
            Some(line) if !line.trim().starts_with('q') => Ok(()),
            _ => Err(TourEnd::Quit),
        }
    }

    /// Prints a `dynamoctl` command, runs it, and prints its output. Returns its standard output.
    async fn ctl(&mut self, arguments: &[&str]) -> Result<String, TourEnd> {
        let line = format!("dynamoctl {}", arguments.join(" "));
        print_line(format!("$ {line}"));
        let output = self.run_quietly(arguments).await?;
        let (out, err) = (
            String::from_utf8_lossy(&output.stdout),
            String::from_utf8_lossy(&output.stderr),
        );
        for text in [&out, &err].into_iter().filter(|text| !text.is_empty()) {
            print_line(text.trim_end());
        }
        expect(
            output.status.success(),
            &format!("`{line}` succeeds"),
            &format!("it exited with {}", output.status),
        )?;
        Ok(out.into_owned())
    }

    /// Returns the causal context of the key's current versions.
    async fn context(&mut self) -> Result<String, TourEnd> {
        let key = self.key.clone();
        let output = self.run_quietly(&["get", &key, "--output", "json"]).await?;
        let json: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap_or_default();
        let context = json["context"].as_str().unwrap_or_default().to_owned();
        let found = String::from_utf8_lossy(&output.stdout);
        expect(!context.is_empty(), "a get in JSON has a context", &found)?;
        Ok(context)
    }

    /// Checks that `value` is the key's only value.
    async fn expect_value(&mut self, value: &str) -> Result<(), TourEnd> {
        let key = self.key.clone();
        let output = self.run_quietly(&["get", &key, "--raw"]).await?;
        let found = format!(
            "dynamoctl get {key} --raw ended with {} and printed {:?}",
            output.status,
            String::from_utf8_lossy(&output.stdout)
        );
        let is_met = output.status.success() && output.stdout == value.as_bytes();
        expect(is_met, &format!("{value} is the only value"), &found)
    }

    async fn run_quietly(&mut self, arguments: &[&str]) -> Result<Output, TourEnd> {
        let program =
            dynamo_local::find_binary("dynamoctl", self.ctl.dir.as_deref()).map_err(TourEnd::NoCtl)?;
        let mut command = Command::new(&program);
        command
            .args(arguments)
            .envs(self.ctl.environment(self.ring))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        let program = program.display().to_string();
        command
            .output()
            .await
            .map_err(|source| TourEnd::Ctl { program, source })
    }
}

fn print_title(text: &str) {
    print_line(format!("\n{text}\n"));
}

fn expect(is_met: bool, expected: &str, found: &str) -> Result<(), TourEnd> {
    if is_met {
        return Ok(());
    }
    Err(TourEnd::Unexpected {
        expected: expected.to_owned(),
        found: found.trim_end().to_owned(),
    })
}
