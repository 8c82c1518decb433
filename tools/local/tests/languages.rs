//! Runs the commands and example code of docs/grpc.md and docs/examples verbatim against a real ring.
//! Requires Python, Go, Maven, Node and access to their package registries.

#![allow(clippy::unwrap_used, clippy::panic, reason = "a panic fails the test")]

use std::{
    env, fs,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
    process::Command,
};

use dynamo_client::Context;
use dynamo_test_cluster::{ProcessCluster, client, temp_dir};

/// The server address used in the examples.
const SERVICE: &str = "demo-nodes.shop.svc:7700";

/// Returns the first code block of type `kind` below `heading`.
fn block<'a>(page: &'a str, heading: &str, kind: &str) -> &'a str {
    let (_, section) = page.split_once(&format!("\n## {heading}")).unwrap();
    let (_, block) = section.split_once(&format!("```{kind}\n")).unwrap();
    block.split_once("```").unwrap().0
}

/// Runs shell commands in `work_dir`, with the tools that the page assumes on `PATH`. Returns their standard
/// output.
fn shell(work_dir: &Path, lines: &str) -> String {
    let tools = work_dir.join("tools");
    let python = work_dir.join("python/bin");
    let path = format!(
        "{}:{}:{}",
        python.display(),
        tools.display(),
        env::var("PATH").unwrap()
    );
    let output = Command::new("bash")
        .args(["-euc", lines])
        .current_dir(work_dir)
        .env("PATH", path)
        .env("GOBIN", &tools)
        .output()
        .unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{lines}\n{errors}");
    String::from_utf8(output.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn client_examples_in_docs_read_merge_and_write() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    let page = fs::read_to_string(docs.join("grpc.md")).unwrap();
    let mut ring = ProcessCluster::start(3, 3).await;
    let client = client(&ring).await;
    for value in ["potato", "onion"] {
        client.put("cart", value, &Context::none()).await.unwrap();
    }
    let work_dir = temp_dir();
    let work_dir = work_dir.path();
    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    symlink(checkout.canonicalize().unwrap(), work_dir.join("proto")).unwrap();
    let example = |name: &str| fs::read_to_string(docs.join("examples").join(name)).unwrap();
    let program = |program: &str, file: &str| {
        assert!(program.contains(SERVICE), "{program}");
        fs::write(
            work_dir.join(file),
            program.replace(SERVICE, &ring.endpoints()[0]),
        )
        .unwrap();
    };

    shell(work_dir, "python3 -m venv python && mkdir tools");
    shell(work_dir, block(&page, "Python", "sh"));
    program(block(&page, "Python", "python"), "main.py");
    assert_eq!(shell(work_dir, "python main.py"), "milk,onion,potato\n");
    // The recipes continue the Python example.
    let recipes = ["Python", "A cart", "A session", "A counter", "Conditional writes"];
    let recipes = recipes.map(|heading| block(&page, heading, "python")).concat();
    fs::write(
        work_dir.join("recipes.py"),
        recipes.replace(SERVICE, &ring.endpoints()[0]),
    )
    .unwrap();
    assert_eq!(
        shell(work_dir, "python recipes.py"),
        "milk,onion,potato\nb'onion'\nb'alice'\nNone\n3\n"
    );

    // Use the `protoc` bundled with Python's `grpc_tools`.
    let protoc = work_dir.join("tools/protoc");
    fs::write(&protoc, "#!/bin/sh\nexec python -m grpc_tools.protoc \"$@\"\n").unwrap();
    fs::set_permissions(&protoc, fs::Permissions::from_mode(0o755)).unwrap();
    shell(work_dir, "go mod init shop");
    shell(work_dir, block(&page, "Go", "sh"));
    program(&example("main.go"), "main.go");
    // Each program merges a new sibling.
    client.put("cart", "rice", &Context::none()).await.unwrap();
    assert_eq!(
        shell(work_dir, "go mod tidy && go run ."),
        "milk,onion,potato,rice\n"
    );

    fs::create_dir_all(work_dir.join("src/main/java")).unwrap();
    fs::copy(docs.join("examples/pom.xml"), work_dir.join("pom.xml")).unwrap();
    program(&example("Shop.java"), "src/main/java/Shop.java");
    client.put("cart", "salt", &Context::none()).await.unwrap();
    // Maven ends its output with an ANSI colour reset, even without a terminal.
    let stdout = shell(work_dir, "mvn --quiet compile exec:java").replace("\u{1b}[0m", "");
    assert_eq!(stdout, "milk,onion,potato,rice,salt\n");

    shell(work_dir, block(&page, "JavaScript", "sh"));
    program(&example("main.js"), "main.js");
    client.put("cart", "tea", &Context::none()).await.unwrap();
    assert_eq!(
        shell(work_dir, "node main.js"),
        "milk,onion,potato,rice,salt,tea\n"
    );

    let found = client.get("cart").await.unwrap();
    assert_eq!(found.single().unwrap(), "milk,onion,potato,rice,salt,tea");
    ring.stop("all").await.unwrap();
}
