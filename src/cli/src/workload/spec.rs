//! [`SpecFlags`]: builds the spec of a *workload*, which runs the same container on several nodes, from flags and a
//! file.
//!
//! The spec stays untyped JSON, because the server checks the types in the file, and an update is a merge patch.

use std::path::{Path, PathBuf};

use anyhow::Context;
use quilt_api_types::field;
use quilt_api_types::workloads::{NewWorkload, Workload};
use quilt_host::exit::{Failure, hinted};
use quilt_host::input;
use quilt_values::quantity::Quantity;
use serde_json::{Map, Number, Value, json};

#[derive(Debug, Default, clap::Args)]
pub(crate) struct SpecFlags {
    /// File with the spec in YAML or JSON, or with a workload as `get -o yaml` prints it; - for standard input. Flags
    /// override the file.
    #[arg(short = 'f', long = "filename", value_name = "FILE")]
    file: Option<PathBuf>,
    /// Image of the container.
    #[arg(long, value_name = "IMAGE")]
    image: Option<String>,
    /// Number of replicas; a new workload has 1 by default.
    #[arg(long, value_name = "N")]
    replicas: Option<u64>,
    /// Environment variable; repeatable. NAME- removes one.
    #[arg(long, value_parser = EntryChange::parse, value_name = "NAME=VALUE")]
    env: Vec<EntryChange>,
    /// Label; repeatable. NAME- removes one.
    #[arg(long, value_parser = EntryChange::parse, value_name = "NAME=VALUE")]
    label: Vec<EntryChange>,
    /// Limit of CPU time, such as 2, 0.5 or 500m.
    #[arg(long, value_parser = cpu_percent, value_name = "CPUS")]
    cpu: Option<Number>,
    /// Limit of memory, such as 512Mi or 2Gi.
    #[arg(long, value_parser = mebibytes, value_name = "SIZE")]
    memory: Option<i64>,
    /// Number of GPUs for each replica.
    #[arg(long, value_name = "N")]
    gpu: Option<u64>,
    /// ID of a GPU to use, as in the inventory of the node; repeatable.
    #[arg(long, value_name = "ID")]
    gpu_id: Vec<String>,
    /// Command to run in the container, with its arguments; by default the image's command.
    #[arg(last = true, value_name = "COMMAND")]
    command: Vec<String>,
}

/// A variable or label to set, or to remove.
#[derive(Clone, Debug, PartialEq, Eq)]
struct EntryChange {
    name: String,
    value: Option<String>,
}

impl EntryChange {
    fn parse(text: &str) -> Result<Self, String> {
        let (name, value) = match text.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (text.strip_suffix('-').unwrap_or_default(), None),
        };
        if name.is_empty() {
            Err("expected NAME=VALUE, or NAME- to remove it".into())
        } else {
            Ok(Self { name: name.to_owned(), value })
        }
    }
}

impl SpecFlags {
    /// The spec of a new workload.
    pub(crate) fn create(&self, name: Option<&str>) -> anyhow::Result<Value> {
        let mut spec = self.changes()?;
        if let Some(name) = name {
            spec.insert(field!(NewWorkload.name).to_owned(), json!(name));
        }

        // Drop the nulls. In an update they remove a field or an entry, but a new workload has nothing to remove.
        for field in [field!(NewWorkload.environment), field!(NewWorkload.labels)] {
            if let Some(Value::Object(entries)) = spec.get_mut(field) {
                entries.retain(|_, value| !value.is_null());
            }
        }
        spec.retain(|_, value| !value.is_null());
        spec.entry(field!(NewWorkload.replicas)).or_insert(json!(1));

        if !spec.contains_key(field!(NewWorkload.name)) {
            return Err(Failure::Usage("the workload has no name: add NAME".into()).into());
        }
        // An empty command counts as none, because `workload get` prints one for a workload that runs the command of
        // its image.
        let has_command = spec.get(field!(NewWorkload.command)).is_some_and(|command| *command != json!([]));
        if !spec.contains_key(field!(NewWorkload.image)) && !has_command {
            let failure = Failure::Usage("the workload has nothing to run".into());
            return Err(hinted(failure, "add --image IMAGE, or -- COMMAND with its arguments, or both"));
        }
        Ok(Value::Object(spec))
    }

    /// A merge patch for the spec of an existing workload.
    pub(crate) fn update(&self) -> anyhow::Result<Value> {
        let changes = self.changes()?;
        if changes.is_empty() {
            let failure = Failure::Usage("nothing to change".into());
            return Err(hinted(failure, "add what to change, such as --replicas N or --image IMAGE"));
        }
        Ok(Value::Object(changes))
    }

    /// Returns the fields that the file and the flags set. Null removes a field or an entry.
    fn changes(&self) -> anyhow::Result<Map<String, Value>> {
        let mut spec = self.file.as_deref().map(spec_of_file).transpose()?.unwrap_or_default();

        let gpus = self.gpu.or_else(|| (!self.gpu_id.is_empty()).then_some(self.gpu_id.len() as u64));
        // `--gpu` without `--gpu-id` removes the GPU IDs of the earlier spec.
        let gpu_ids = if self.gpu_id.is_empty() { Value::Null } else { json!(self.gpu_id) };
        let given = [
            (field!(NewWorkload.image), self.image.as_ref().map(|image| json!(image))),
            (field!(NewWorkload.replicas), self.replicas.map(|replicas| json!(replicas))),
            (field!(NewWorkload.cpu_limit_percent), self.cpu.as_ref().map(|percent| json!(percent))),
            (field!(NewWorkload.memory_limit_mb), self.memory.map(|mebibytes| json!(mebibytes))),
            (field!(NewWorkload.command), (!self.command.is_empty()).then(|| json!(self.command))),
            (field!(NewWorkload.gpu_count), gpus.map(|count| json!(count))),
            (field!(NewWorkload.gpu_ids), gpus.map(|_| gpu_ids)),
        ];
        spec.extend(given.into_iter().filter_map(|(field, value)| Some((field.to_owned(), value?))));

        for (field, entries) in
            [(field!(NewWorkload.environment), &self.env), (field!(NewWorkload.labels), &self.label)]
        {
            if entries.is_empty() {
                continue;
            }
            let old = spec.entry(field).or_insert_with(|| json!({}));
            let Value::Object(old) = old else { anyhow::bail!("{field} in the file is not an object") };
            old.extend(entries.iter().map(|entry| (entry.name.clone(), json!(entry.value))));
        }
        Ok(spec)
    }
}

fn spec_of_file(path: &Path) -> anyhow::Result<Map<String, Value>> {
    let name = input::name(path);
    let mut documents = input::documents(&name, &input::read(path)?)?.into_iter();
    let (Some(document), None) = (documents.next(), documents.next()) else {
        anyhow::bail!("{name} must have one workload");
    };
    let Value::Object(mut document) = document.parsed.value else { anyhow::bail!("{name} has no object") };

    if document.contains_key("apiVersion") {
        return Err(hinted(anyhow::anyhow!("{name} has a Kubernetes object"), format!("use quiltd apply -f {name}")));
    }
    match document.remove(field!(Workload.spec)) {
        Some(spec) => spec.as_object().cloned().with_context(|| format!("the spec in {name} is not an object")),
        None => Ok(document),
    }
}

/// Parses a number of CPUs into a percentage, where 100 % is one CPU.
fn cpu_percent(text: &str) -> Result<Number, String> {
    let expected = "expected a number of CPUs such as 2, 0.5 or 500m";
    let milli = text.parse::<Quantity>().map_err(|_| expected)?.milli_value();
    if milli <= 0 {
        return Err(expected.into());
    }

    // Exact, without floating point: thousandths of a CPU are tenths of a percent.
    let percent = if milli % 10 == 0 { (milli / 10).to_string() } else { format!("{}.{}", milli / 10, milli % 10) };
    percent.parse().map_err(|_| expected.into())
}

fn mebibytes(text: &str) -> Result<i64, String> {
    const MEBIBYTE: i64 = 1 << 20;
    let expected = "expected a size such as 512Mi or 2Gi";
    let bytes = text.parse::<Quantity>().map_err(|_| expected)?.value();
    // Refuse a size below 1 MiB, which was certainly meant in another unit.
    if bytes < MEBIBYTE { Err(expected.into()) } else { Ok((bytes - 1) / MEBIBYTE + 1) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags() -> SpecFlags {
        SpecFlags {
            image: Some("nginx".into()),
            env: vec![EntryChange::parse("A=b=c").expect("valid"), EntryChange::parse("OLD-").expect("valid")],
            cpu: Some(cpu_percent("500m").expect("valid")),
            memory: Some(mebibytes("1Gi").expect("valid")),
            gpu: Some(1),
            command: vec!["run".into(), "--fast".into()],
            ..SpecFlags::default()
        }
    }

    #[test]
    fn flags_become_a_spec() {
        let expected = json!({"name": "web", "replicas": 1, "image": "nginx", "environment": {"A": "b=c"},
            "cpu_limit_percent": 50, "memory_limit_mb": 1024, "gpu_count": 1, "command": ["run", "--fast"]});
        assert_eq!(flags().create(Some("web")).expect("complete"), expected);
        assert!(flags().create(None).expect_err("no name").to_string().contains("add NAME"));
        let nothing = SpecFlags::default().create(Some("web")).expect_err("nothing to run").to_string();
        assert!(nothing.contains("hint: add --image"), "{nothing}");
    }

    /// An update has what was given, and removes what was asked to be removed.
    #[test]
    fn updates_have_only_changes() {
        let replicas = SpecFlags { replicas: Some(0), ..SpecFlags::default() };
        assert_eq!(replicas.update().expect("a change"), json!({"replicas": 0}));

        let gpus = SpecFlags { gpu_id: vec!["a".into(), "b".into()], ..SpecFlags::default() };
        assert_eq!(gpus.update().expect("a change"), json!({"gpu_count": 2, "gpu_ids": ["a", "b"]}));

        let patch = flags().update().expect("changes");
        assert_eq!(patch["environment"], json!({"A": "b=c", "OLD": null}));
        assert_eq!(patch["gpu_ids"], Value::Null);
        assert!(SpecFlags::default().update().expect_err("no change").to_string().starts_with("nothing to change"));
    }

    /// A file may have a spec or a whole workload. Flags override it.
    #[test]
    fn files_are_combined_with_flags() {
        let path = std::env::temp_dir().join(format!("quiltd-spec-{}.yaml", uuid::Uuid::new_v4()));
        let create = |text: &str| {
            std::fs::write(&path, text).expect("a file");
            let flags = SpecFlags {
                file: Some(path.clone()),
                env: vec![EntryChange::parse("B=2").expect("valid")],
                ..SpecFlags::default()
            };
            flags.create(None)
        };

        let spec = "name: web\nreplicas: 2\nimage: nginx\nenvironment: {A: '1', B: '1'}\nstrict: null\n";
        let expected = json!({"name": "web", "replicas": 2, "image": "nginx", "environment": {"A": "1", "B": "2"}});
        assert_eq!(create(spec).expect("a spec"), expected);
        let nested = format!("id: 1\nspec:\n  {}", spec.replace('\n', "\n  "));
        assert_eq!(create(&nested).expect("a workload"), expected);

        assert!(create("apiVersion: v1\nkind: Pod").expect_err("an object").to_string().contains("quiltd apply -f"));
        assert!(create("a: 1\n---\nb: 2").expect_err("two").to_string().contains("must have one workload"));
        let wrong = create("name: web\n  image: x").expect_err("invalid").to_string();
        assert!(wrong.starts_with(&format!("{}:2:", path.display())), "{wrong}");
        std::fs::remove_file(path).expect("removes");
    }

    #[test]
    fn quantities_have_units() {
        for (text, percent) in [("2", "200"), ("0.5", "50"), ("1m", "0.1"), ("1.005", "100.5")] {
            assert_eq!(cpu_percent(text).map(|number| number.to_string()), Ok(percent.to_owned()), "{text}");
        }
        for (text, size) in [("512Mi", 512), ("1G", 954), ("1Mi", 1), ("1048577", 2)] {
            assert_eq!(mebibytes(text), Ok(size), "{text}");
        }

        for wrong in ["", "0", "-1", "x"] {
            assert!(cpu_percent(wrong).is_err(), "{wrong}");
            assert!(mebibytes(wrong).is_err(), "{wrong}");
        }
        assert!(mebibytes("512").is_err(), "it is certainly not meant in bytes");

        for wrong in ["", "=", "A", "-", "=b"] {
            assert!(EntryChange::parse(wrong).is_err(), "{wrong}");
        }
    }
}
