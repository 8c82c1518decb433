//! The pages of the custom resources, generated from their schemas.

use dynamo_operator::crd::definition::definitions;
use serde_json::Value;

use super::markdown::{Page, code, code_list, escape, heading_link};

#[test]
fn crd_pages_are_current() {
    for (_, mut crd) in definitions().unwrap() {
        crd.sort_all_objects();
        page(&crd["spec"]).check(text(&crd["spec"]["names"]["singular"]));
    }
}

fn page(crd: &Value) -> Page {
    let names = &crd["names"];
    let [version] = items(&crd["versions"]) else {
        panic!("{} has several versions, but the page shows one", names["kind"]);
    };
    let schema = &version["schema"]["openAPIV3Schema"];
    let mut page = Page::new(text(&names["kind"]), "operator/src/crd");
    page.push(escape(text(&schema["description"])));
    let api_version = format!("{}/{}", text(&crd["group"]), text(&version["name"]));
    let identity = [
        code(&api_version),
        text(&crd["scope"]).to_owned(),
        code_list(items(&names["shortNames"]).iter().map(text)),
        code_list(items(&names["categories"]).iter().map(text)),
        code_list(version["subresources"].as_object().unwrap().keys()),
    ];
    let header = ["apiVersion", "scope", "short name", "categories", "subresources"];
    page.push_table(header, &[identity]);
    page.push(format!(
        "`kubectl explain {}.spec` shows the same descriptions. A required field of an optional object is \
         required only if that object is present.",
        text(&names["singular"])
    ));
    push_fields(&mut page, "", schema);

    page.push("## Columns of `kubectl get`");
    let columns = items(&version["additionalPrinterColumns"]).iter().map(|column| {
        let wide = if column["priority"] == 1 {
            " (`-o wide`)"
        } else {
            ""
        };
        [
            format!("{}{wide}", text(&column["name"])),
            code(text(&column["jsonPath"])),
            escape(text(&column["description"])),
        ]
    });
    page.push_table(["column", "field", "description"], &columns.collect::<Vec<_>>());
    page
}

/// Appends the table of an object's fields, and then a section for each field that has fields itself.
fn push_fields(page: &mut Page, path: &str, object: &Value) {
    let (mut rows, mut sections) = (Vec::new(), Vec::new());
    let mut rules: Vec<String> = messages(object).map(|message| format!("- {message}")).collect();
    for (name, schema) in object["properties"].as_object().unwrap() {
        // The glossary lists the aliases.
        if text(&schema["description"]).starts_with("Alias of ") {
            continue;
        }
        let mut field = Field::default();
        if items(&object["required"]).iter().any(|required| required == name) {
            field.constraints.push("required".to_owned());
        }
        let (inner, suffix) = field.describe(schema, "");
        let mut label = code(name);
        if inner["properties"].is_object() {
            let inner_path = format!("{path}.{name}{suffix}")
                .trim_start_matches('.')
                .to_owned();
            label = heading_link(&label, &inner_path);
            sections.push((inner_path, inner));
        }
        rules.extend(field.rules.iter().map(|rule| format!("- {}: {rule}", code(name))));
        field.constraints.insert(0, type_name(schema));
        rows.push([
            label,
            field.constraints.join("<br>"),
            field.descriptions.join("<br>"),
        ]);
    }
    page.push_table(["field", "type", "description"], &rows);
    if !rules.is_empty() {
        page.push("Validation:");
        page.push(rules.join("\n"));
    }
    for (path, inner) in sections {
        let level = if path.contains('.') { "###" } else { "##" };
        page.push(format!("{level} {}", code(&path)));
        page.push(escape(text(&inner["description"])));
        if let Some(default) = inner.get("default") {
            page.push(format!("Default: {}", code(&default.to_string())));
        }
        push_fields(page, &path, inner);
    }
}

/// The documentation of one field, including that of its list items or map values.
#[derive(Default)]
struct Field {
    descriptions: Vec<String>,
    /// Short constraints, which are shown below the type.
    constraints: Vec<String>,
    /// Patterns and the messages of CEL rules, which are too long for the table.
    rules: Vec<String>,
}

impl Field {
    /// Adds the keywords of `schema`, and prefixes its constraints with `scope`. Returns the innermost schema
    /// of a list or map, or else `schema`, with the suffix that selects it in a field path.
    fn describe<'a>(&mut self, schema: &'a Value, scope: &str) -> (&'a Value, &'static str) {
        // An object with fields has its own section, which shows its default and its rules.
        let has_section = schema["properties"].is_object();
        if scope.is_empty() || !has_section {
            self.descriptions
                .extend(schema["description"].as_str().map(escape));
        }
        let mut constraints = Vec::new();
        for (keyword, value) in schema.as_object().unwrap() {
            match keyword.as_str() {
                "default" | "x-kubernetes-validations" if has_section => {}
                "default" => constraints.push(format!("default {}", literal(value))),
                "x-kubernetes-validations" => self.rules.extend(messages(schema)),
                "enum" => {
                    let values: Vec<String> = items(value).iter().map(literal).collect();
                    constraints.push(format!("one of {}", values.join(", ")));
                }
                "pattern" => self.rules.push(format!("{scope}must match {}", literal(value))),
                "allOf" => {
                    for part in items(value) {
                        self.describe(part, scope);
                    }
                }
                "x-kubernetes-list-map-keys" => {
                    constraints.push(format!("unique by {}", code_list(items(value).iter().map(text))));
                }
                "x-kubernetes-list-type" if value == "set" => constraints.push("no duplicates".to_owned()),
                // A quantity has no `type`, and uses `not` to reject everything except numbers and strings.
                "not" if schema.get("type").is_none() => {}
                "x-kubernetes-preserve-unknown-fields" if schema.get("not").is_some() => {}
                "x-kubernetes-preserve-unknown-fields" => constraints.push("free-form".to_owned()),
                other => assert!(
                    OTHER_KEYWORDS.contains(&other)
                        || BOUNDS.iter().any(|(min, max, _)| [*min, *max].contains(&other)),
                    "the page does not show the schema keyword {other}: add it to {}",
                    file!()
                ),
            }
        }
        constraints.extend(BOUNDS.iter().filter_map(|(min, max, unit)| {
            match (schema[min].as_f64(), schema[max].as_f64()) {
                (Some(min), Some(max)) => Some(format!("{min} to {max}{unit}")),
                (Some(min), None) => Some(format!("at least {min}{unit}")),
                (None, Some(max)) => Some(format!("at most {max}{unit}")),
                (None, None) => None,
            }
        }));
        self.constraints.extend(
            constraints
                .iter()
                .map(|constraint| format!("{scope}{constraint}")),
        );
        if let Some(item) = schema.get("items") {
            (self.describe(item, "each item: ").0, "[]")
        } else if let Some(value) = schema.get("additionalProperties") {
            (self.describe(value, "each value: ").0, ".*")
        } else {
            (schema, "")
        }
    }
}

/// The keywords for a lower and an upper bound, with their unit.
const BOUNDS: [(&str, &str, &str); 4] = [
    ("minimum", "maximum", ""),
    ("minLength", "maxLength", " characters"),
    ("minItems", "maxItems", " items"),
    ("minProperties", "maxProperties", " entries"),
];

/// The keywords that determine a field's type, its description or its nested fields.
const OTHER_KEYWORDS: [&str; 9] = [
    "additionalProperties",
    "description",
    "format",
    "items",
    "properties",
    "required",
    "type",
    "x-kubernetes-int-or-string",
    "x-kubernetes-list-type",
];

fn type_name(schema: &Value) -> String {
    if schema["x-kubernetes-int-or-string"] == true {
        "integer or string".to_owned()
    } else if schema.get("not").is_some() {
        "quantity".to_owned()
    } else if let Some(item) = schema.get("items") {
        format!("list of {}", type_name(item))
    } else if let Some(value) = schema.get("additionalProperties") {
        format!("map of {}", type_name(value))
    } else {
        text(schema.get("format").unwrap_or(&schema["type"])).to_owned()
    }
}

/// Returns the message of each CEL rule of a schema, or the rule itself if it has no fixed message.
fn messages(schema: &Value) -> impl Iterator<Item = String> {
    let rules = items(&schema["x-kubernetes-validations"]).iter();
    rules.map(|rule| {
        rule["message"]
            .as_str()
            .map_or_else(|| literal(&rule["rule"]), escape)
    })
}

fn literal(value: &Value) -> String {
    match value.as_str() {
        Some(string) if !string.is_empty() => code(string),
        _ => code(&value.to_string()),
    }
}

/// Returns a string's content, or an empty string for a missing value.
fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns an array's items, or no items for a missing value.
fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}
