//! Runs a script of `scripts/` against a fabric, and compares the answers with the golden files.
//! `docs/internals/formats/golden.md` lists the steps and their options.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;

use outrider_proto::role::Role;
use outrider_tests::binary::Program;
use outrider_tests::{Fabric, Plan, eventually, http};
use serde_json::{Map, Value, json};

use super::audit::{self, AuditReader};
use super::pins::Pins;
use super::setup::Setup;
use super::shape;

const METHODS: [&str; 4] = ["GET", "POST", "PATCH", "DELETE"];
/// Parts of the secrets in the scripts, and of a password's hash.
const SECRETS: [&str; 8] = [
    "{password}",
    "{secret}",
    "{join}",
    "long password",
    "odd password",
    "s3cret",
    "outrider_",
    "$argon2",
];

pub(super) struct Script {
    name: &'static str,
    steps: Vec<Step>,
}

/// A line: `WORDS => OPTIONS`.
#[derive(Debug)]
struct Step {
    words: Vec<String>,
    options: Vec<String>,
}

impl Script {
    pub(super) fn load(name: &'static str) -> Self {
        let path = format!("tests/e2e/compatibility/interfaces/scripts/{name}.txt");
        let text = std::fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path));
        let text = text.expect("a script");
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        let split = |text: &str| text.split_whitespace().map(str::to_owned).collect();
        let steps = lines.map(|line| {
            let (words, options) = line.split_once(" => ").unwrap_or((line, ""));
            Step { words: split(words), options: split(options) }
        });
        Self { name, steps: steps.collect() }
    }

    /// Whether a step runs this command or route, or says why it does not.
    pub(super) fn covers(&self, name: &str) -> bool {
        self.steps.iter().any(|step| {
            let text = step.words.join(" ");
            let rest = text.strip_prefix("skip ").unwrap_or(&text).strip_prefix(name);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with([' ', '?', ':']))
        })
    }

    /// Returns the fabric as the script leaves it, or `None` if a tool is missing.
    pub(super) async fn check(&self, plan: Plan) -> Option<Fabric> {
        let calls_api = self.steps.iter().any(|step| METHODS.contains(&step.words[0].as_str()));
        if calls_api && !outrider_prerequisites::have(&["curl"]) {
            return None;
        }
        let serves_disks = self.steps.iter().any(|step| step.words.iter().any(|w| w == "serve"));
        if serves_disks && !outrider_prerequisites::have(&["qemu-img", "qemu-nbd"]) {
            return None;
        }
        let mut setup = Setup::start(plan).await;
        let mut found = BTreeSet::new();
        let (log, mut flaws) = (AuditReader::new(&setup.fabric), Vec::new());
        let is_local = ["tools", "bench"].contains(&self.name);
        for step in &self.steps {
            let words: Vec<String> = step.words.iter().map(|word| setup.expand(word)).collect();
            let words: Vec<&str> = words.iter().map(String::as_str).collect();
            let answers = match words[0] {
                "skip" => continue,
                "metrics" => vec![metrics(&mut setup, words[1]).await],
                first if first == "outrider" || METHODS.contains(&first) => {
                    let may_fail = step.values("status").next().is_some();
                    if is_local || may_fail || step.has("unaudited") || !audit::is_change(&words) {
                        step.run(&setup, &words).await
                    } else {
                        let last = log.after(None).await.first().map(|entry| entry.number);
                        let answers = step.run(&setup, &words).await;
                        let secrets = SECRETS.map(|secret| setup.expand(secret));
                        let flaw =
                            audit::flaw(&log.after(last).await, step.values("audit"), &secrets);
                        flaws.extend(flaw.map(|flaw| format!("{}: {flaw}", step.label())));
                        answers
                    }
                }
                _ => {
                    setup.act(&words).await;
                    continue;
                }
            };
            let maps: Vec<&str> = step.values("map").collect();
            for answer in &answers {
                shape::record(&step.label(), answer, &maps, &mut found);
            }
            for (name, pointer) in step.values("set").filter_map(|set| set.split_once('=')) {
                let value = answers.last().and_then(|answer| answer.pointer(pointer));
                let value =
                    value.unwrap_or_else(|| panic!("{step:?}: no {pointer} in {answers:?}"));
                setup.set(name, value.as_str().map_or_else(|| value.to_string(), str::to_owned));
            }
        }
        assert!(flaws.is_empty(), "{}", flaws.join("\n"));
        Pins::load(&format!("answers-{}", self.name)).assert_same(&found, shape::is_undecided);
        Some(setup.fabric)
    }
}

impl Step {
    fn has(&self, option: &str) -> bool {
        self.options.iter().any(|one| one == option)
    }

    /// The values of the options `name:VALUE`.
    fn values<'s>(&'s self, name: &'s str) -> impl Iterator<Item = &'s str> {
        self.options.iter().filter_map(move |option| option.strip_prefix(name)?.strip_prefix(':'))
    }

    /// The step as it is written, without a body. Changing a step therefore fails like removing it.
    fn label(&self) -> String {
        let is_http = METHODS.contains(&self.words[0].as_str());
        self.words[..if is_http { 2 } else { self.words.len() }].join(" ")
    }

    async fn run(&self, setup: &Setup, words: &[&str]) -> Vec<Value> {
        let attempt = || {
            let text = tokio::task::block_in_place(|| match words[0] {
                "outrider" => self.command(setup, &words[1..]),
                method => self.request(setup, method, words[1], &words[2..].join(" ")),
            })?;
            let first_line = text.lines().next().unwrap_or_default();
            let answers = if self.has("csv") {
                let columns = first_line.trim_start_matches('\u{feff}').split(',');
                vec![columns.map(|column| (column, "")).collect()]
            } else if self.has("text") {
                vec![json!("")]
            } else {
                let values = serde_json::Deserializer::from_str(&text).into_iter();
                values.collect::<Result<Vec<Value>, _>>().map_err(|e| format!("{e}: {text}"))?
            };
            let last = answers.last().ok_or("no answer")?;
            for condition in self.values("until") {
                let (pointer, part) = condition.split_once('=').unwrap_or((condition, ""));
                if !last.pointer(pointer).is_some_and(|value| value.to_string().contains(part)) {
                    return Err(format!("not yet {condition}: {last}"));
                }
            }
            Ok::<_, String>(answers)
        };
        if self.has("retry") || self.values("until").next().is_some() {
            return eventually(&words.join(" "), async || attempt()).await;
        }
        attempt().unwrap_or_else(|error| panic!("{}: {error}", words.join(" ")))
    }

    fn command(&self, setup: &Setup, args: &[&str]) -> Result<String, String> {
        let mut command = Program::native().command();
        command.args(args).arg("--json").current_dir(setup.fabric.dir()).stdin(Stdio::null());
        command.env("OUTRIDER_COORDINATORS", setup.fabric.addresses.join(","));
        command.env("OUTRIDER_IDENTITY", setup.fabric.identity(Role::Operator, "op"));
        if self.has("first-line") {
            let mut child = command.stdout(Stdio::piped()).spawn().expect("the program runs");
            let line = BufReader::new(child.stdout.take().expect("a pipe")).lines().next();
            child.kill().and_then(|()| child.wait()).expect("it ends");
            return line.and_then(Result::ok).ok_or_else(|| "no output".to_owned());
        }
        let output = command.output().expect("the program runs");
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        if self.expects(output.status.code().unwrap_or(-1), 0) {
            return Ok(stdout);
        }
        Err(format!("{}: {stdout}{}", output.status, String::from_utf8_lossy(&output.stderr)))
    }

    fn request(
        &self,
        setup: &Setup,
        method: &str,
        path: &str,
        body: &str,
    ) -> Result<String, String> {
        let body = (method != "GET").then_some(if body.is_empty() { "{}" } else { body });
        let answer = setup.client().ask(method, &format!("/api/v1{path}"), body);
        match answer.text.split_once("\r\n\r\n") {
            Some((_, body)) if self.expects(answer.status.into(), 200) => Ok(body.to_owned()),
            _ => Err(answer.text),
        }
    }

    /// Whether the step expects this exit code or HTTP status.
    fn expects(&self, status: i32, success: i32) -> bool {
        match self.values("status").next() {
            Some(expected) => expected.split(',').any(|one| one == status.to_string()),
            None => status == success,
        }
    }
}

/// The metrics of the first process of a role: for each name and type, the labels of its samples.
async fn metrics(setup: &mut Setup, role: &str) -> Value {
    let text = http::get(setup.process(role, 0).observability().await, "/metrics");
    let mut families = Map::new();
    let mut family = String::new();
    for line in text.lines() {
        if let Some(name_and_type) = line.strip_prefix("# TYPE ") {
            name_and_type.clone_into(&mut family);
            families.insert(family.clone(), json!([]));
        } else if !line.starts_with('#') {
            let labels = line.split_once('{').map_or("", |(_, labels)| labels);
            let names = labels.split("\",").filter_map(|label| label.split_once("=\""));
            let samples = families.get_mut(&family).and_then(Value::as_array_mut);
            samples.expect("a type precedes them").push(names.map(|(n, _)| (n, "")).collect());
        }
    }
    families.into()
}
