//! Tests of the configuration's sources, validation and documentation.

use super::*;

fn flags(args: &[&str]) -> Flags {
    Flags::parse_from(std::iter::once(&"dynamo-node").chain(args))
}

#[test]
fn flag_overrides_file_and_file_overrides_default() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.yaml");
    std::fs::write(
        &path,
        "listen: {client: 127.0.0.1:1}\nreplication: {readQuorum: 2}\nshutdownGraceS: 7\n",
    )
    .unwrap();
    let path = path.to_str().unwrap();
    let config = Config::load(&flags(&["--config", path, "--shutdown-grace-s", "8"])).unwrap();
    assert_eq!(config.listen.client.port(), 1);
    assert_eq!(config.listen.peer.port(), 7701);
    assert_eq!(config.replication.read_quorum, Some(2));
    assert_eq!(config.shutdown_grace_s, 8);
}

#[test]
fn validation_reports_every_invalid_setting() {
    let config = Config {
        durability: DurabilityConfig {
            interval_ms: 0,
            ..DurabilityConfig::default()
        },
        advertise_host: "host:1".into(),
        seeds: vec!["nowhere".into()],
        ..Config::default()
    };
    let text = config.validate().unwrap_err().to_string();
    for part in [
        "durability.intervalMs is 0",
        "advertiseHost is \"host:1\"",
        "seed \"nowhere\"",
    ] {
        assert!(text.contains(part), "{part} is missing in: {text}");
    }
}

#[test]
fn unknown_key_error_lists_the_valid_keys() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.yaml");
    std::fs::write(&path, "dataDri: /tmp\n").unwrap();
    let error = Config::load(&flags(&["--config", path.to_str().unwrap()]))
        .unwrap_err()
        .to_string();
    assert!(
        error.contains("`dataDri`") && error.contains("`dataDir`"),
        "{error}"
    );
}

/// Collects the path and the formatted default of every leaf in a tree of settings.
fn collect_defaults(path: &str, value: &serde_yaml::Value, defaults: &mut Vec<(String, String)>) {
    match value {
        serde_yaml::Value::Mapping(settings) => {
            for (name, value) in settings {
                let name = name.as_str().unwrap();
                let dot = if path.is_empty() { "" } else { "." };
                collect_defaults(&format!("{path}{dot}{name}"), value, defaults);
            }
        }
        // The docs describe the defaults of optional and list settings in prose.
        serde_yaml::Value::Null | serde_yaml::Value::Sequence(_) => {
            defaults.push((path.to_owned(), String::new()));
        }
        value => {
            let value = serde_yaml::to_string(value).unwrap();
            defaults.push((path.to_owned(), format!("`{}` |", value.trim())));
        }
    }
}

#[test]
fn every_setting_is_documented_with_its_default() {
    let page = include_str!("../../../docs/configuration.md");
    let mut settings = Vec::new();
    collect_defaults(
        "",
        &serde_yaml::to_value(Config::default()).unwrap(),
        &mut settings,
    );
    assert!(settings.len() > 30);
    for (path, default) in settings {
        let row = format!("| `{}` | {default}", path.replace(".reap", ".gc"));
        assert!(
            page.contains(&row),
            "docs/configuration.md has no row that begins with {row}"
        );
    }
}

#[test]
fn the_printed_configuration_can_be_read_back() {
    let text = serde_yaml::to_string(&Config::default()).unwrap();
    assert_eq!(serde_yaml::from_str::<Config>(&text).unwrap(), Config::default());
}

fn load(file: &str, args: &[&str]) -> Result<Config, String> {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.yaml");
    std::fs::write(&path, file).unwrap();
    let args = [&["--config", path.to_str().unwrap()], args].concat();
    Config::load(&flags(&args)).map_err(|error| error.to_string())
}

#[test]
fn every_setting_with_a_default_rejects_an_empty_or_null_value_by_name() {
    let mut settings = Vec::new();
    let defaults = serde_yaml::to_value(Config::default()).unwrap();
    collect_defaults("", &defaults, &mut settings);
    for (path, default) in settings {
        // Null selects the default of an optional setting, as `--print-config` shows.
        let values = if default.is_empty() {
            ["[~]", "[null]", "['']", "''"]
        } else {
            ["", "~", "null", "''"]
        };
        for value in values {
            let file = format!("{}: {value}", path.replace('.', ":\n  "));
            let error = load(&file, &[]).unwrap_err();
            assert!(error.contains(path.trim_end_matches('s')), "{file}: {error}");
        }
    }
}

#[test]
fn setting_can_be_given_by_its_name_or_its_alias_but_not_both() {
    for (name, alias) in [("gcGraceMs", "reapGraceMs"), ("gcIntervalMs", "reapIntervalMs")] {
        let config = |key| load(&format!("background: {{{key}: 500}}"), &[]).unwrap();
        assert_eq!(config(name), config(alias));
        assert_ne!(config(name), Config::default());
        let error = load(&format!("background: {{{name}: 500, {alias}: 600}}"), &[]).unwrap_err();
        assert!(error.contains(&format!("duplicate field `{name}`")), "{error}");
    }
}

#[test]
fn flag_overrides_a_null_in_the_file() {
    let config = load(
        "dataDir:\nadvertiseHost: ~",
        &["--data-dir=/d", "--advertise-host=n1"],
    )
    .unwrap();
    assert_eq!(config.data_dir, PathBuf::from("/d"));
    assert_eq!(config.advertised_address(7701), "n1:7701");
}

#[test]
fn unexpanded_variables_and_malformed_values_are_rejected_by_name() {
    for (file, expected) in [
        ("advertiseHost: ${POD_IP}", r#"advertiseHost is "${POD_IP}""#),
        ("advertiseHost: '[::1]:7701'", "advertiseHost is"),
        ("dataDir: ${STATE}/dynamo", "dataDir is"),
        ("dataDir: ~/dynamo", "dataDir is"),
        ("seeds: ['fd00::1']", "in brackets"),
        ("seeds: ['$(SEED):7701']", "seed"),
        ("seeds: ['http://n1:7701']", "seed"),
        ("log: {level: verbose}", r#"log.level is "verbose""#),
    ] {
        let error = load(file, &[]).unwrap_err();
        assert!(error.contains(expected), "{file}: {error}");
    }
}

#[test]
fn existing_data_directory_may_have_any_name() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("${STATE}");
    std::fs::create_dir(&path).unwrap();
    let config = load("", &["--data-dir", path.to_str().unwrap()]).unwrap();
    assert_eq!(config.data_dir, path);
}

#[test]
fn ipv6_addresses_are_accepted_as_hosts() {
    let args = [
        "--advertise-host=FD00:0::1",
        "--seed=[fd00::2]:7701, n3.example.net.:7701",
    ];
    let config = load("ui: {hosts: ['fd00::1']}", &args).unwrap();
    assert_eq!(config.advertised_address(7701), "[fd00::1]:7701");
    assert_eq!(config.seeds, ["[fd00::2]:7701", "n3.example.net.:7701"]);
}
