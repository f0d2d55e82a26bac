//! Tests API clients that are generated from the OpenAPI description.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

use crate::input_limits::{ADMIN_ADDRESS, AdminApiFixture};

fn get_json(api: &AdminApiFixture, path: &str) -> Value {
    let reply = api.curl("viewer", path, &["--header", "accept: application/json"]);
    serde_json::from_str(reply.body()).unwrap_or_else(|error| Value::String(format!("not JSON: {error}")))
}

/// Calls `visit` for every object in `value`.
fn visit_objects(value: &Value, visit: &mut impl FnMut(&Value)) {
    match value {
        Value::Object(fields) => {
            visit(value);
            fields.values().for_each(|field| visit_objects(field, visit));
        }
        Value::Array(elements) => elements.iter().for_each(|element| visit_objects(element, visit)),
        _ => {}
    }
}

#[test]
fn openapi_description_and_streaming_calls_suit_generated_clients() {
    let api = AdminApiFixture::start();
    let mut failures = Vec::new();
    let description = get_json(&api, "/openapi.json");
    let schemas = &description["components"]["schemas"];

    let mut unsized_integers = 0;
    visit_objects(&description, &mut |schema| {
        let fits = schema["format"].is_string() && schema["maximum"].as_u64() <= Some(u32::MAX.into());
        unsized_integers += usize::from(schema["type"] == "integer" && !fits);
    });
    if unsized_integers > 0 {
        failures.push(format!("{unsized_integers} integers have no format, or a maximum beyond 32 bits"));
    }

    // Response schemas must allow additional properties. That includes `Service`, which is used in
    // both requests and responses.
    for (name, is_open) in [
        ("StatusResponse", true),
        ("Event", true),
        ("Service", true),
        ("Error", true),
        ("ApplyRequest", false),
    ] {
        if schemas[name]["additionalProperties"] != is_open {
            failures.push(format!("{name}: additionalProperties should be {is_open}"));
        }
    }

    if !schemas["Mode"]["x-enum-varnames"].to_string().contains("MODE_HTTP") {
        failures.push("enum constants have no unique names, so a Go client does not compile".to_owned());
    }

    for call in ["Events", "Flows"] {
        let path = format!("/v1/{call}");
        let content = &description["paths"][&path]["get"]["responses"]["200"]["content"];
        if content["application/json"]["schema"]["type"] != "array" || !get_json(&api, &path).is_array() {
            failures.push(format!("{call} is not available as a JSON array"));
        }
        for method in ["get", "post"] {
            let parameters = description["paths"][&path][method]["parameters"].as_array();
            let is_accept = |p: &Value| p["name"] == "Accept" && p["schema"]["default"] == "application/json";
            if !parameters.is_some_and(|parameters| parameters.iter().any(is_accept)) {
                failures.push(format!("a generated client does not request {method} {call} as a JSON array"));
            }
        }
    }
    let array = get_json(&api, "/v1/Events");
    let lines = api.curl("viewer", "/v1/Events", &["--header", "accept: application/json, */*"]);
    let first_line: Value = serde_json::from_str(lines.body().lines().next().unwrap()).unwrap();
    if array[1].is_null() || array[0] != first_line {
        failures.push(format!(
            "the array and the default format of Events differ: {} and {first_line}",
            array[0]
        ));
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

/// Runs `command`, and returns its output as an error if it fails.
fn run_command(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| format!("failed to start {command:?}: {error}"))?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if output.status.success() { Ok(()) } else { Err(format!("{command:?} failed:\n{text}")) }
}

#[test]
#[ignore = "needs openapi-generator-cli, Java, Go and Python"]
fn generated_go_and_python_clients_decode_real_responses() {
    let api = AdminApiFixture::start();
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("api_clients");
    std::fs::write(api.certificate_dir.join("openapi.json"), get_json(&api, "/openapi.json").to_string())
        .unwrap();
    let command = |program: &str, args: &[&str]| {
        let mut command = Command::new(program);
        command.args(args).current_dir(&api.certificate_dir);
        command
    };
    for language in ["go", "python"] {
        let args =
            ["generate", "-i", "openapi.json", "-g", language, "-o", language, "--package-name", "komainu"];
        let only_code =
            ["--global-property", "apiTests=false,modelTests=false,apiDocs=false,modelDocs=false"];
        run_command(command("openapi-generator-cli", &args).args(only_code)).unwrap();
    }
    // The generator's own file names a newer Go than Debian 12 has, and lists only dependencies of its tests.
    let module = "module github.com/GIT_USER_ID/GIT_REPO_ID\ngo 1.19\n";
    std::fs::write(api.certificate_dir.join("go/go.mod"), module).unwrap();
    std::fs::create_dir(api.certificate_dir.join("go/check")).unwrap();
    std::fs::copy(sources.join("check.go"), api.certificate_dir.join("go/check/main.go")).unwrap();
    run_command(
        command("go", &["build", "-mod=mod", "-o", "../go-check", "./check"])
            .current_dir(api.certificate_dir.join("go")),
    )
    .unwrap();

    let url = format!("https://{ADMIN_ADDRESS}");
    let go = command(api.certificate_dir.join("go-check").to_str().unwrap(), &[&url]);
    let mut python = command("python3", &[sources.join("check.py").to_str().unwrap(), &url]);
    python.env("PYTHONPATH", "python");
    let failures = [go, python]
        .map(|mut client| api.test_bed.host(&api.owner).run_in_namespace(|| run_command(&mut client)).err());
    let failures: Vec<String> = failures.into_iter().flatten().collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
