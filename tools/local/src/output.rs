//! Terminal output: the startup banner, tables, and progress and error messages.

use std::{fmt::Display, io::Write as _, path::Path, time::Duration};

use dynamo_local::{LocalRing, ProcessState};

/// Prints to standard output. Write errors are ignored, so that a closed pipe does not stop the ring.
pub(crate) fn print_line(text: impl Display) {
    let mut out = std::io::stdout().lock();
    let _ = writeln!(out, "{text}").and_then(|()| out.flush());
}

/// Prints a progress message to standard error.
pub(crate) fn progress(text: &str) {
    let _ = writeln!(std::io::stderr(), "dynamo-local: {text}");
}

/// Prints an error to standard error.
pub(crate) fn print_error(error: &dyn Display) {
    let _ = writeln!(std::io::stderr(), "dynamo-local: error: {error}");
}

/// Returns the startup banner, which lists the nodes and shows how to connect to them.
pub(crate) fn banner(ring: &LocalRing, elapsed: Duration) -> String {
    let layout = ring.layout();
    let origin = if ring.created() {
        "a new ring"
    } else {
        "the existing ring"
    };
    let dir = ring.dir().display();
    let first = ring.nodes().first().map(dynamo_local::Node::addresses);
    let (client, http) = first
        .map(|addresses| (addresses.client.to_string(), addresses.http.to_string()))
        .unzip();
    let (client, http) = (client.unwrap_or_default(), http.unwrap_or_default());
    let binary_dir = binary_dir();
    let (endpoints, admins) = (ring.endpoints().join(","), admins(ring));
    let credentials_dir = ring
        .credentials()
        .map(|credentials_dir| credentials_dir.display().to_string());
    let (export, grpcurl) = credentials_dir.map_or_else(
        || (String::new(), "-plaintext".to_owned()),
        |credentials_dir| {
            let export = format!("\n\x20 export DYNAMO_CREDENTIALS={credentials_dir}");
            let flags = format!("-cacert {credentials_dir}/ca.crt -cert {credentials_dir}/tls.crt -key {credentials_dir}/tls.key");
            (export, flags)
        },
    );
    let curl = if ring.credentials().is_some() {
        String::new()
    } else {
        let url = format!("http://{client}/v1/notes/alice");
        format!("\x20 curl -X PUT -d milk {url}\n\x20 curl {url}\n")
    };
    let note = quorum_note(ring).map_or_else(String::new, |note| format!("\n{note}\n"));
    format!(
        "\n{layout}: {origin}, ready after {:.1} s. Data and logs: {dir}\n\n{}\n\n\
         See it in a browser: http://{http}/\n\n\
         Talk to it from another terminal:\n\
         {curl}\
         \x20 export PATH={binary_dir}:$PATH\n\
         \x20 export DYNAMO_ENDPOINT={endpoints}\n\
         \x20 export DYNAMO_ADMIN={admins}{export}\n\
         \x20 dynamoctl set cart milk\n\
         \x20 dynamoctl get cart\n\
         \x20 dynamoctl status --all\n\
         \x20 grpcurl {grpcurl} -d '{{\"key\":\"Y2FydA==\"}}' {client} dynamo.v1.KeyValue/Get\n\
         \x20 curl -s http://{http}/metrics\n{note}",
        elapsed.as_secs_f32(),
        table(ring),
    )
}

/// Returns the startup banner for several regions, which lists each region's nodes and connection settings.
pub(crate) fn regions_banner(rings: &[LocalRing], are_linked: bool, elapsed: Duration) -> String {
    let sections: Vec<String> = rings.iter().map(region_section).collect();
    let note = quorum_note(&rings[0]).map_or_else(String::new, |note| format!("\n{note}\n"));
    format!(
        "\n{} regions, each with {}: {} after {:.1} s. Data and logs: {}\n\n{}\n\n\
         Open one terminal for each region, paste its variables, and try:\n\
         \x20 export PATH={}:$PATH\n\
         \x20 dynamoctl set cart milk    # in eu\n\
         \x20 dynamoctl get cart         # in us\n\
         \x20 dynamoctl status           # shows the links and the replication lag\n\
         To try a failover, enter `kill eu` here, write in us, and enter `start eu`.\n{note}",
        rings.len(),
        rings[0].layout(),
        if are_linked { "linked" } else { "not linked" },
        elapsed.as_secs_f32(),
        root_dir(rings).display(),
        sections.join("\n\n"),
        binary_dir(),
    )
}

fn region_section(ring: &LocalRing) -> String {
    format!(
        "Region {} ({}). See it in a browser: http://{}/\n{}\n\
         \x20 export DYNAMO_ENDPOINT={}\n\
         \x20 export DYNAMO_ADMIN={}\n\
         \x20 export DYNAMO_CREDENTIALS={}",
        ring.region().unwrap_or_default(),
        if ring.created() { "new" } else { "existing" },
        ring.nodes()[0].addresses().http,
        table(ring),
        ring.endpoints().join(","),
        admins(ring),
        ring.credentials().unwrap_or(Path::new("")).display(),
    )
}

/// Returns the directory that holds the data and logs of all rings.
pub(crate) fn root_dir(rings: &[LocalRing]) -> &Path {
    let dir = rings[0].dir();
    rings[0].region().and(dir.parent()).unwrap_or(dir)
}

/// Returns the directory of this binary, which also holds `dynamoctl`.
fn binary_dir() -> String {
    let executable = std::env::current_exe().ok();
    let dir = executable.and_then(|exe| Some(exe.parent()?.display().to_string()));
    dir.unwrap_or_default()
}

/// Formats the nodes as a table.
pub(crate) fn table(ring: &LocalRing) -> String {
    let header = ["MEMBER", "ZONE", "CLIENTS", "ADMIN", "HTTP", "PID", "LOG"].map(str::to_owned);
    let rows = ring.nodes().iter().map(|node| {
        let addresses = node.addresses();
        let pid = match node.process_state() {
            ProcessState::Running { pid } => pid.to_string(),
            ProcessState::Paused { pid } => format!("{pid} paused"),
            ProcessState::Stopped => "down".to_owned(),
        };
        let log = node.log();
        let log = log
            .strip_prefix(root_dir(std::slice::from_ref(ring)))
            .unwrap_or(&log)
            .display()
            .to_string();
        let [client, admin, http] =
            [addresses.client, addresses.admin, addresses.http].map(|address| address.to_string());
        [
            node.member().to_owned(),
            node.zone().to_owned(),
            client,
            admin,
            http,
            pid,
            log,
        ]
    });
    columns(&std::iter::once(header).chain(rows).collect::<Vec<_>>())
}

/// Formats rows as left-aligned columns, two spaces apart.
pub(crate) fn columns<const N: usize>(rows: &[[String; N]]) -> String {
    let mut widths = [0; N];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    let line = |row: &[String; N]| {
        let cells = row
            .iter()
            .zip(widths)
            .map(|(cell, width)| format!("{cell:width$}"));
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Returns the comma-separated `host:port` addresses of all admin ports.
pub(crate) fn admins(ring: &LocalRing) -> String {
    ring.nodes()
        .iter()
        .map(|node| node.addresses().admin.to_string())
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns a warning about stale reads if R + W <= N.
fn quorum_note(ring: &LocalRing) -> Option<String> {
    let (r, w) = ring.quorums();
    let factor = ring.layout().factor;
    (r + w <= factor).then(|| {
        format!("R={r} and W={w} do not overlap among N={factor} replicas: a get may miss the latest put (paper: §4.5).")
    })
}

pub(crate) fn prompt_hint() -> String {
    "Type `tour` for a guided tour or `help` for all commands. Ctrl-C stops the nodes; the data is kept.\n"
        .to_owned()
}

/// Returns instructions for a manual tour, printed when there is no interactive prompt.
pub(crate) fn manual_tour() -> String {
    "A manual tour (in a terminal, type `tour` at the prompt instead; `make tour` runs it unattended):
  dynamoctl set basket milk
  dynamoctl get basket                                          # prints the value and a context: TOKEN
  dynamoctl put basket milk,bread --context TOKEN               # two writes with the same context ...
  dynamoctl put basket milk,eggs --context TOKEN
  dynamoctl get basket                                          # ... create siblings: both are kept
  dynamoctl put basket milk,bread,eggs --context NEWER_TOKEN    # resolved: the context covers both
  kill -9 PID...                                                # one zone's PIDs, from the table above
  dynamoctl get basket                                          # reads and writes continue
Commands on standard input work as at the prompt: kill zone-a, start zone-a, status, quit, ...
Ctrl-C or SIGTERM stops the nodes; the data is kept.\n"
        .to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_line_up() {
        let rows = [["A", "LONG"], ["wide", "x"]].map(|row| row.map(str::to_owned));
        assert_eq!(columns(&rows), "A     LONG\nwide  x");
    }
}
