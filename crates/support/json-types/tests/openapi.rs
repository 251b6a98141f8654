//! Derives `components.schemas` of `openapi.json` from the types, and compares it with the file.
//!
//! With `RAFTKV_RECORD_OPENAPI=1`, as in `scripts/check --fix`, it updates the file instead. The
//! transforms rewrite what code generators handle badly. `crates/support/json-types/README.md` has
//! the reasons.

#![cfg(test)]

use std::{env, fs};

use raftkv_json_types as types;
use schemars::Schema;
use schemars::generate::SchemaSettings;
use schemars::transform::RecursiveTransform;
use serde::Serialize;
use serde_json::ser::PrettyFormatter;
use serde_json::{Map, Serializer, Value, json};

const DOCUMENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../http/src/rest/v1/openapi.json");

/// The text before and after the schemas. The rest of the file is written by hand.
const BEFORE: &str = "\n  \"schemas\": ";
const AFTER: &str = ",\n  \"securitySchemes\": ";

#[test]
fn document_has_the_schemas_of_the_types() {
    let document = fs::read_to_string(DOCUMENT).unwrap();
    let (head, rest) = document.split_once(BEFORE).unwrap();
    let (_, tail) = rest.split_once(AFTER).unwrap();
    let schemas = schemas();

    let mut text = Vec::new();
    schemas.serialize(&mut Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(b" "))).unwrap();
    let indented = String::from_utf8(text).unwrap().replace('\n', "\n  ");
    let derived = [head, BEFORE, &indented, AFTER, tail].concat();
    if derived != document {
        assert!(
            env::var_os("RAFTKV_RECORD_OPENAPI").is_some(),
            "openapi.json differs from the types; run scripts/check --fix"
        );
        fs::write(DOCUMENT, derived).unwrap();
    }
}

/// Returns the schemas of all bodies, and of the types inside them.
fn schemas() -> Map<String, Value> {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    for transform in [merge_variants, describe, simplify_null, open_objects, use_int64] {
        settings = settings.with_transform(RecursiveTransform(transform));
    }
    let mut generator = settings.into_generator();
    generator.subschema_for::<types::AddRoleRequest>();
    generator.subschema_for::<types::AddUserRequest>();
    generator.subschema_for::<types::AddedMember>();
    generator.subschema_for::<types::AuthSetting>();
    generator.subschema_for::<types::ClientList>();
    generator.subschema_for::<types::DeleteResult>();
    generator.subschema_for::<types::Directory>();
    generator.subschema_for::<types::GrantPermissionRequest>();
    generator.subschema_for::<types::HistoryPage>();
    generator.subschema_for::<types::Lease>();
    generator.subschema_for::<types::LeaseList>();
    generator.subschema_for::<types::LeaseTtl>();
    generator.subschema_for::<types::Lock>();
    generator.subschema_for::<types::LockList>();
    generator.subschema_for::<types::LoginRequest>();
    generator.subschema_for::<types::MemberList>();
    generator.subschema_for::<types::Page>();
    generator.subschema_for::<types::Poll>();
    generator.subschema_for::<types::PositionList>();
    generator.subschema_for::<types::Problem>();
    generator.subschema_for::<types::RoleList>();
    generator.subschema_for::<types::SetAuthRequest>();
    generator.subschema_for::<types::SetPasswordRequest>();
    generator.subschema_for::<types::Token>();
    generator.subschema_for::<types::Txn>();
    generator.subschema_for::<types::TxnResult>();
    generator.subschema_for::<types::UndoBody>();
    generator.subschema_for::<types::UndoResult>();
    generator.subschema_for::<types::UserList>();
    generator.subschema_for::<types::Verdict>();
    generator.subschema_for::<types::Verification>();
    generator.subschema_for::<types::Whoami>();
    generator.subschema_for::<types::Erasure>();
    generator.take_definitions(true)
}

/// Turns an enum into a string with known values, or into an object with a field per variant.
fn merge_variants(schema: &mut Schema) {
    let Some(Value::Array(variants)) = schema.remove("oneOf") else { return };
    schema.insert("type".into(), variants[0]["type"].clone());
    if variants[0]["type"] == "string" {
        schema.insert("x-extensible-enum".into(), variants.iter().map(|variant| variant["const"].clone()).collect());
    } else {
        let fields = variants.iter().flat_map(|variant| variant["properties"].as_object().unwrap().clone());
        schema.insert("properties".into(), fields.collect());
    }
}

/// Makes an `Option` either optional or nullable. It is both only if `null` is its stated default.
fn simplify_null(schema: &mut Schema) {
    let required = schema.get("required").and_then(Value::as_array).cloned().unwrap_or_default();
    let Some(Value::Object(fields)) = schema.get_mut("properties") else { return };
    for (name, field) in fields {
        let field = field.as_object_mut().unwrap();
        let is_nullable = field.remove("default") == Some(Value::Null) || required.contains(&json!(name));
        let some = match (field.remove("anyOf"), field.get("type")) {
            (Some(some_or_none), _) => some_or_none[0].clone(),
            (None, Some(Value::Array(some_or_none))) => json!({ "type": some_or_none[0] }),
            (None, _) => continue,
        };
        field.extend(some.as_object().unwrap().clone());
        if is_nullable {
            field["type"] = json!([field["type"], "null"]);
            // A list of strings would exclude `null`.
            field.remove("x-extensible-enum");
        }
    }
}

/// States that an object may get more fields, unless its type rejects them. A map takes any key.
fn open_objects(schema: &mut Schema) {
    if let Some(Value::Object(patterns)) = schema.remove("patternProperties") {
        schema.insert("additionalProperties".into(), patterns.into_values().next().unwrap());
    } else if schema.get("properties").is_some() {
        schema.ensure_object().entry("additionalProperties").or_insert(true.into());
    }
}

/// Replaces the unsigned formats, for which generators would choose 32 bits.
fn use_int64(schema: &mut Schema) {
    match schema.get("format").and_then(Value::as_str) {
        Some("uint" | "uint64") => schema.insert("format".into(), "int64".into()),
        Some("uint16") => schema.remove("format"),
        _ => None,
    };
}

/// Turns a doc comment into one line about JSON, which names all known values of a string.
fn describe(schema: &mut Schema) {
    let Some(Value::String(comment)) = schema.get("description") else { return };
    let mut text = Vec::from_iter(comment.split_whitespace()).join(" ").replace("`None`", "`null`");
    if let Some(Value::Array(values)) = schema.get("x-extensible-enum") {
        let values = Vec::from_iter(values.iter().filter_map(Value::as_str).map(|value| format!("`{value}`")));
        if !values.iter().all(|value| text.contains(value)) {
            text += &format!(" The known values are {}.", values.join(", "));
        }
    }
    schema.insert("description".into(), text.into());
}
