//! Binds a confirmation to its preview.
//!
//! An operation calls [`decide`] with the facts that determine its effect, after it has read them
//! and before it changes anything. In a preview, they are recorded. In a request that confirms the
//! preview, they are compared, and a difference stops the operation. So both come from one line.
//!
//! Like the actor, the previews are stored with the task that handles the call.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use outrider_api::PreviewDifference;
use outrider_proto::error_code::{INTERNAL, PREVIEW_OUTDATED};
use outrider_proto::status::status;
use serde::Serialize;
use serde_json::Value;
use tonic::Status;

tokio::task_local! {
    static OBSERVER: RefCell<Observer>;
}

/// What determines the effect of an operation, by topic and by the id of each subject.
///
/// A topic is what one operation decides, such as `restores` or `group ID`. A confirmation is
/// compared with a preview in the topics that both have.
#[derive(Debug, Default)]
pub struct Facts(BTreeMap<String, Topic>);

/// The subjects of one topic.
#[derive(Debug, Default)]
pub struct Topic(BTreeMap<String, Subject>);

#[derive(Debug)]
struct Subject {
    name: String,
    /// As text, which takes a fraction of the memory of a tree.
    json: String,
}

impl Topic {
    /// Adds a subject. Each key of `facts` is compared and reported by itself, so they must hold no
    /// secret, and nothing that drifts, such as an estimate or an age.
    pub fn add(&mut self, id: &str, name: &str, facts: &impl Serialize) -> &mut Self {
        let json = serde_json::to_string(facts).expect("the keys of facts are text");

        self.0.insert(id.to_owned(), Subject { name: name.to_owned(), json });
        self
    }

    fn differences(&self, now: &Self) -> Vec<PreviewDifference> {
        let ids = BTreeSet::from_iter(self.0.keys().chain(now.0.keys()));

        let differences = ids.into_iter().flat_map(|id| match (self.0.get(id), now.0.get(id)) {
            (Some(shown), Some(now)) => shown.differences(now),
            (Some(shown), None) => vec![shown.membership(false)],
            (None, now) => Vec::from_iter(now.map(|now| now.membership(true))),
        });
        differences.collect()
    }
}

impl Subject {
    fn differences(&self, now: &Self) -> Vec<PreviewDifference> {
        if self.json == now.json {
            return Vec::new();
        }

        let [shown, now] = [self, now].map(Self::values);
        let keys = BTreeSet::from_iter(shown.keys().chain(now.keys()));
        let differences = keys.into_iter().map(|key| PreviewDifference {
            subject: self.name.clone(),
            key: key.clone(),
            shown: shown.get(key).cloned().unwrap_or_default(),
            now: now.get(key).cloned().unwrap_or_default(),
        });

        differences.filter(|difference| difference.shown != difference.now).collect()
    }

    fn membership(&self, is_included: bool) -> PreviewDifference {
        PreviewDifference {
            subject: self.name.clone(),
            key: String::new(),
            shown: (!is_included).into(),
            now: is_included.into(),
        }
    }

    /// By the keys that lead to them, joined with dots.
    fn values(&self) -> BTreeMap<String, Value> {
        let whole = serde_json::from_str(&self.json).expect("it was written as JSON");
        let mut pending = vec![(String::new(), whole)];
        let mut values = BTreeMap::new();

        while let Some((path, value)) = pending.pop() {
            if let Value::Object(fields) = value {
                let below =
                    |key: String| if path.is_empty() { key } else { format!("{path}.{key}") };
                pending.extend(fields.into_iter().map(|(key, value)| (below(key), value)));
            } else {
                values.insert(path, value);
            }
        }
        values
    }
}

impl Facts {
    /// The subjects of a topic. It counts even if it has none.
    pub fn topic(&mut self, topic: &str) -> &mut Topic {
        self.0.entry(topic.to_owned()).or_default()
    }

    /// About how many bytes they take.
    #[must_use]
    pub fn size(&self) -> usize {
        let subjects = self.0.values().flat_map(|topic| &topic.0);
        let size = |(id, subject): (&String, &Subject)| {
            size_of::<(String, Subject)>() + id.len() + subject.name.len() + subject.json.len()
        };

        subjects.map(size).sum::<usize>() + self.0.keys().map(String::len).sum::<usize>()
    }

    /// `None` if the two have no topic in common.
    fn differences(&self, now: &Self) -> Option<Vec<PreviewDifference>> {
        let topics = now.0.iter().filter_map(|(name, now)| Some((self.0.get(name)?, now)));
        let differences = topics.map(|(shown, now)| shown.differences(now));

        differences.reduce(|first, second| [first, second].concat())
    }
}

/// Stands in the facts for a text that is too long to show, such as a certificate. Empty stays empty.
pub(crate) fn fingerprint(text: &str) -> String {
    if text.is_empty() {
        return String::new();
    }

    let digest = ring::digest::digest(&ring::digest::SHA256, text.as_bytes());
    hex::encode(&digest.as_ref()[..6])
}

/// What an operation has decided.
#[derive(Debug)]
pub enum Decision {
    /// The facts of a preview, or those of a confirmation that agree with its previews.
    Agreed(Facts),
    /// The operation was stopped.
    Changed { facts: Facts, differences: Vec<PreviewDifference> },
    /// The operation was stopped, because a preview is of something else.
    Unrelated,
}

impl Decision {
    fn new(previews: &[Arc<Facts>], facts: Facts) -> Self {
        let of_each = previews.iter().map(|preview| preview.differences(&facts));
        let Some(of_each) = of_each.collect::<Option<Vec<_>>>() else { return Self::Unrelated };

        // Two previews may have shown the same.
        let mut differences = of_each.concat();
        let mut seen = BTreeSet::new();
        differences.retain(|one| {
            seen.insert([&one.subject, &one.key, &one.shown.to_string()].map(String::clone))
        });

        if differences.is_empty() {
            Self::Agreed(facts)
        } else {
            Self::Changed { facts, differences }
        }
    }
}

struct Observer {
    /// Those that the call confirms. None: it is a preview itself.
    previews: Vec<Arc<Facts>>,
    decision: Option<Decision>,
}

/// Runs a preview, or an operation that confirms `previews`, and returns what it has decided.
pub async fn observing<T>(
    previews: Vec<Arc<Facts>>,
    operation: impl Future<Output = T>,
) -> (T, Option<Decision>) {
    let observed = async {
        let result = operation.await;
        (result, OBSERVER.with(|observer| observer.borrow_mut().decision.take()))
    };

    OBSERVER.scope(RefCell::new(Observer { previews, decision: None }), observed).await
}

/// Whether [`decide`] would look at the facts. Only the first decision of a call counts.
#[must_use]
pub fn are_wanted() -> bool {
    OBSERVER.try_with(|observer| observer.borrow().decision.is_none()).unwrap_or(false)
}

/// The ids of a topic's subjects in the previews that the present call confirms. This is how an
/// operation obeys a finding of its preview that is too slow to repeat.
#[must_use]
pub fn shown_subjects(topic: &str) -> BTreeSet<String> {
    let ids = OBSERVER.try_with(|observer| {
        let previews = &observer.borrow().previews;
        let topics = previews.iter().filter_map(|preview| preview.0.get(topic));
        topics.flat_map(|topic| topic.0.keys().cloned()).collect()
    });

    ids.unwrap_or_default()
}

/// States the facts of the present operation.
///
/// # Errors
/// The call confirms a preview that showed other facts.
pub fn decide(state: impl FnOnce(&mut Facts)) -> Result<(), Status> {
    if are_wanted() {
        let mut facts = Facts::default();
        state(&mut facts);

        OBSERVER.with(|observer| {
            let observer = &mut *observer.borrow_mut();
            observer.decision = Some(Decision::new(&observer.previews, facts));
        });
    }
    check_agreement()
}

/// Keeps a confirmation from changing anything, unless its facts agree with its previews.
pub(crate) fn check_agreement() -> Result<(), Status> {
    let check = |observer: &RefCell<Observer>| match &*observer.borrow() {
        Observer { decision: Some(Decision::Agreed(_)), .. } => Ok(()),
        Observer { decision: Some(_), .. } => {
            Err(status(&PREVIEW_OUTDATED, "this is no longer what the preview showed"))
        }
        Observer { previews, .. } if previews.is_empty() => Ok(()),
        Observer { .. } => Err(status(&INTERNAL, "this call was not compared with its preview")),
    };

    OBSERVER.try_with(check).unwrap_or(Ok(()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn facts(subjects: &[(&str, &str, Value)]) -> Facts {
        let mut facts = Facts::default();
        for (topic, name, value) in subjects {
            facts.topic(topic).add(name, name, value);
        }
        facts
    }

    fn lines(decision: &Decision) -> Vec<String> {
        let Decision::Changed { differences, .. } = decision else { panic!("{decision:?}") };
        let line = |one: &PreviewDifference| {
            format!("{} {}: {} -> {}", one.subject, one.key, one.shown, one.now)
        };

        differences.iter().map(line).collect()
    }

    #[test]
    fn each_changed_key_and_each_subject_that_comes_or_goes_is_a_difference() {
        let shown = Arc::new(facts(&[
            ("restores", "db", json!({})),
            ("restores", "web", json!({"point": {"id": "a"}, "host": "hv1", "starts": true})),
        ]));
        let now = facts(&[
            ("restores", "mail", json!({"host": "hv1"})),
            ("restores", "web", json!({"point": {"id": "b"}, "host": "hv1"})),
        ]);

        assert_eq!(
            lines(&Decision::new(&[Arc::clone(&shown), shown], now)),
            [
                "db : true -> false",
                "mail : false -> true",
                r#"web point.id: "a" -> "b""#,
                "web starts: true -> null",
            ]
        );
    }

    #[test]
    fn only_the_topics_of_the_confirmation_are_compared() {
        let list = Arc::new(facts(&[("group a", "a", json!(1)), ("group b", "b", json!(2))]));
        let decide = |topic| Decision::new(&[Arc::clone(&list)], facts(&[(topic, "a", json!(1))]));

        assert!(matches!(decide("group a"), Decision::Agreed(_)));
        assert!(matches!(decide("group b"), Decision::Changed { .. }));
        assert!(matches!(decide("restores"), Decision::Unrelated));
    }

    #[tokio::test]
    async fn a_confirmation_changes_nothing_until_it_has_agreed() {
        let confirm = async |now: u32| {
            let operation = async {
                let before = check_agreement().is_ok();
                let decided = decide(|facts| _ = facts.topic("group").add("a", "a", &now)).is_ok();
                [before, decided, check_agreement().is_ok()]
            };
            observing(vec![Arc::new(facts(&[("group", "a", json!(1))]))], operation).await.0
        };

        assert_eq!(confirm(1).await, [false, true, true]);
        assert_eq!(confirm(2).await, [false, false, false]);
        assert!(decide(|_| panic!("a call without a preview needs no facts")).is_ok());
    }
}
