//! `config`: reads and edits kubeconfig files.

mod paths;
mod property;
mod user;

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use base64::Engine as _;
use clap::{Args, Subcommand};
use coracle_api_meta::Value;
use coracle_client::{Kubeconfig, Named};
use coracle_json::json;

use self::paths::{restore_stored_paths, stored_path};
use super::connection::{Flags, kubeconfig};
use super::output::{Format, PrintFlags, padded};

/// The fields of a file's path and of its embedded contents.
const FILE_FIELDS: [(&str, &str); 3] = [
    ("certificate-authority", "certificate-authority-data"),
    ("client-certificate", "client-certificate-data"),
    ("client-key", "client-key-data"),
];

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Prints the merged kubeconfig.
    View(View),
    /// Prints the name of the current context.
    CurrentContext,
    /// Lists the contexts.
    GetContexts {
        /// Only these.
        names: Vec<String>,
        /// Omits the headers.
        #[arg(long)]
        no_headers: bool,
        /// Prints only the names.
        #[arg(long, short, value_name = "FORMAT", value_parser = ["name"])]
        output: Option<String>,
    },
    /// Lists the clusters.
    GetClusters,
    /// Lists the users.
    GetUsers,
    /// Changes the current context.
    #[command(alias = "use")]
    UseContext(Name),
    /// Creates or changes a context; --namespace sets its namespace.
    SetContext {
        /// Name of the context.
        #[arg(required_unless_present = "current", conflicts_with = "current")]
        name: Option<String>,
        /// Changes the current context.
        #[arg(long)]
        current: bool,
        /// Name of its cluster.
        #[arg(long)]
        cluster: Option<String>,
        /// Name of its user.
        #[arg(long)]
        user: Option<String>,
    },
    /// Creates or changes a cluster.
    SetCluster {
        #[command(flatten)]
        entry: Embeddable,
        /// URL of the API server.
        #[arg(long, value_name = "URL")]
        server: Option<String>,
        /// CA that signed the server's certificate.
        #[arg(long, value_name = "FILE")]
        certificate_authority: Option<PathBuf>,
        /// Name to verify the server's certificate against.
        #[arg(long, value_name = "NAME")]
        tls_server_name: Option<String>,
        /// HTTP proxy for the requests.
        #[arg(long, value_name = "URL")]
        proxy_url: Option<String>,
        /// Does not verify the server's certificate.
        #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        insecure_skip_tls_verify: Option<bool>,
    },
    /// Creates or changes a user.
    SetCredentials {
        #[command(flatten)]
        entry: Embeddable,
        #[command(flatten)]
        credentials: Box<user::Credentials>,
    },
    /// Sets one field, such as `clusters.NAME.server`.
    Set {
        /// Path of the field.
        property: String,
        /// Its value, in base64 if the field's name ends with `-data`.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        value: String,
        /// Encodes the value of such a field.
        #[arg(long)]
        set_raw_bytes: bool,
    },
    /// Removes a field or an entry, such as `users.NAME`.
    Unset {
        /// Its path.
        property: String,
    },
    /// Renames a context.
    RenameContext {
        /// Its name.
        old: String,
        /// Its new name.
        new: String,
    },
    /// Deletes a context.
    DeleteContext(Name),
    /// Deletes a cluster.
    DeleteCluster(Name),
    /// Deletes a user.
    DeleteUser(Name),
}

#[derive(Debug, Args)]
pub struct Name {
    /// Name of the entry.
    name: String,
}

#[derive(Debug, Args)]
pub struct Embeddable {
    /// Name of the entry.
    name: String,
    /// Stores the contents of certificate files instead of their paths.
    #[arg(long)]
    embed_certs: bool,
}

#[derive(Debug, Args)]
pub struct View {
    /// Only what the current context uses.
    #[arg(long)]
    minify: bool,
    /// Shows certificates, keys and tokens.
    #[arg(long)]
    raw: bool,
    /// Like --raw, with the contents of the files that it names.
    #[arg(long)]
    flatten: bool,
    /// With `=false`, requires --kubeconfig, so that no other file is read.
    #[arg(long, default_value_t = true)]
    merge: bool,
    #[command(flatten)]
    print: PrintFlags,
}

pub fn run(flags: &Flags, command: &Command) -> Result<()> {
    let paths = flags.kubeconfig_paths();
    let merged = if paths.iter().any(|path| path.exists()) { kubeconfig::load(&paths)? } else { Kubeconfig::default() };
    let current =
        || Some(merged.current_context.clone()).filter(|name| !name.is_empty()).context("current-context is not set");
    match command {
        Command::View(view) => print!("{}", view.render(merged, flags)?),
        Command::CurrentContext => println!("{}", current()?),
        Command::GetContexts { names, no_headers, output } => {
            list_contexts(merged, names, *no_headers, output.is_some())?
        }
        Command::GetClusters => print!("NAME\n{}", names(&merged.clusters)),
        Command::GetUsers => print!("NAME\n{}", names(&merged.users)),
        Command::UseContext(Name { name }) => {
            if !merged.contexts.iter().any(|context| context.name == *name) {
                bail!("no context exists with the name: {name:?}");
            }
            edit(&paths, |_| true, |config| name.clone_into(&mut config.current_context))?;
            println!("Switched to context {name:?}.");
        }
        Command::SetContext { name, cluster, user, .. } => {
            let name = name.clone().map_or_else(current, Ok)?;
            set(
                &paths,
                "context",
                &name,
                json!({"cluster": cluster, "user": user, "namespace": &flags.namespace}),
                false,
            )?;
            let existed = merged.contexts.iter().any(|context| context.name == name);
            println!("Context {name:?} {}.", if existed { "modified" } else { "created" });
        }
        Command::SetCluster {
            entry,
            server,
            certificate_authority,
            tls_server_name,
            proxy_url,
            insecure_skip_tls_verify,
        } => {
            let fields = json!({"server": server, "proxy-url": proxy_url, "certificate-authority": certificate_authority,
                "tls-server-name": tls_server_name, "insecure-skip-tls-verify": insecure_skip_tls_verify});
            set(&paths, "cluster", &entry.name, fields, entry.embed_certs)?;
            println!("Cluster {:?} set.", entry.name);
        }
        Command::SetCredentials { entry, credentials } => {
            let old = merged.users.iter().find(|user| user.name == entry.name).and_then(|user| user.body.get("user"));
            let fields = credentials.fields(old.unwrap_or(&Value::Null))?;
            set(&paths, "user", &entry.name, fields, entry.embed_certs)?;
            println!("User {:?} set.", entry.name);
        }
        Command::Set { property, value, set_raw_bytes } => {
            property::change(&paths, merged, property, value, *set_raw_bytes)?;
            println!("Property {property:?} set.");
        }
        Command::Unset { property } => {
            property::change(&paths, merged, property, "", false)?;
            println!("Property {property:?} unset.");
        }
        Command::RenameContext { old, new } => rename_context(&paths, &merged, old, new)?,
        Command::DeleteContext(Name { name }) => delete(&paths, merged, "context", name)?,
        Command::DeleteCluster(Name { name }) => delete(&paths, merged, "cluster", name)?,
        Command::DeleteUser(Name { name }) => delete(&paths, merged, "user", name)?,
    }
    Ok(())
}

/// Returns the entries of a kind: `cluster`, `context` or `user`.
pub fn entries<'a>(config: &'a mut Kubeconfig, kind: &str) -> &'a mut Vec<Named> {
    match kind {
        "cluster" => &mut config.clusters,
        "context" => &mut config.contexts,
        _ => &mut config.users,
    }
}

fn names(entries: &[Named]) -> String {
    let mut names: Vec<String> = entries.iter().map(|entry| format!("{}\n", entry.name)).collect();
    names.sort();
    names.concat()
}

fn context_field(context: &Named, field: &str) -> String {
    context.body.get("context").and_then(|body| body[field].as_str()).unwrap_or_default().to_owned()
}

fn rename_context(paths: &[PathBuf], merged: &Kubeconfig, old: &str, new: &str) -> Result<()> {
    let has = |config: &Kubeconfig, name: &str| config.contexts.iter().any(|context| context.name == name);
    let file = paths.first().map(|path| path.display().to_string()).unwrap_or_default();
    ensure!(has(merged, old), "cannot rename the context {old:?}, it's not in {file}");
    ensure!(!has(merged, new), "cannot rename the context {old:?}, the context {new:?} already exists in {file}");

    let rename = |config: &mut Kubeconfig| {
        config.contexts.iter_mut().filter(|it| it.name == old).for_each(|it| new.clone_into(&mut it.name))
    };
    edit(paths, |config| has(config, old), rename)?;
    if merged.current_context == old {
        edit(paths, |config| config.current_context == old, |config| new.clone_into(&mut config.current_context))?;
    }
    println!("Context {old:?} renamed to {new:?}.");
    Ok(())
}

fn list_contexts(mut config: Kubeconfig, wanted: &[String], no_headers: bool, only_names: bool) -> Result<()> {
    config.contexts.retain(|context| wanted.is_empty() || wanted.contains(&context.name));
    print!("{}", if only_names { names(&config.contexts) } else { contexts_table(&config, no_headers) });
    match wanted.iter().find(|name| config.contexts.iter().all(|context| context.name != **name)) {
        Some(name) => bail!("context {name} not found"),
        None => Ok(()),
    }
}

fn contexts_table(config: &Kubeconfig, no_headers: bool) -> String {
    let row = |context: &Named| {
        let marker = if context.name == config.current_context { "*" } else { "" };
        let fields = ["cluster", "user", "namespace"].map(|field| context_field(context, field));
        [marker.to_owned(), context.name.clone()].into_iter().chain(fields).collect::<Vec<_>>()
    };
    let mut rows: Vec<_> = config.contexts.iter().map(row).collect();
    rows.sort_by(|a, b| a[1].cmp(&b[1]));
    rows.insert(0, ["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"].map(String::from).into());
    padded(&rows[usize::from(no_headers)..])
}

/// Loads the first file that `owns` accepts, or else the first that exists.
fn file_to_edit(paths: &[PathBuf], owns: impl Fn(&mut Kubeconfig) -> bool) -> Result<(PathBuf, Kubeconfig)> {
    let existing = paths.iter().filter(|path| path.exists());
    let mut files = existing.map(|path| Ok((path.clone(), Kubeconfig::load(path)?))).collect::<Result<Vec<_>>>()?;
    let index = files.iter_mut().position(|(_, config)| owns(config)).unwrap_or_default();
    let new = || paths.last().map(|path| (path.clone(), Kubeconfig::default()));
    files.into_iter().nth(index).or_else(new).context("there is no kubeconfig path")
}

/// Changes the file that [`file_to_edit`] chooses, and returns its path.
fn edit(
    paths: &[PathBuf],
    owns: impl Fn(&mut Kubeconfig) -> bool,
    change: impl FnOnce(&mut Kubeconfig),
) -> Result<PathBuf> {
    let (path, mut config) = file_to_edit(paths, owns)?;
    (config.api_version, config.kind) = ("v1".to_owned(), "Config".to_owned());
    change(&mut config);
    // A symbolic link stays one.
    let real = std::fs::canonicalize(&path).or_else(|_| std::path::absolute(&path))?;
    coracle_bootstrap::write_private(&real, config.to_yaml()?.as_bytes())?;
    Ok(path)
}

/// Like [`set_fields`], but a file replaces its embedded form, or the reverse.
fn set(paths: &[PathBuf], kind: &str, name: &str, mut fields: Value, embed: bool) -> Result<()> {
    let (kubeconfig, _) = file_to_edit(paths, |config| entries(config, kind).iter().any(|entry| entry.name == name))?;
    for (path_field, data_field) in FILE_FIELDS {
        let Some(path) = fields[path_field].as_str().map(std::path::absolute).transpose()? else { continue };
        (fields[path_field], fields[data_field]) = if embed {
            (json!(""), json!(embedded(&path)?))
        } else {
            (json!(stored_path(&path, &kubeconfig)?), json!(""))
        };
    }

    if let Some(command) = fields["exec"]["command"].as_str().filter(|command| command.starts_with('/')) {
        let command = stored_path(command.as_ref(), &kubeconfig)?;
        // A command without a slash would be looked up on the PATH.
        let dir = if command.components().count() == 1 { "./" } else { "" };
        fields["exec"]["command"] = format!("{dir}{}", command.display()).into();
    }

    if fields["insecure-skip-tls-verify"] == true {
        (fields[FILE_FIELDS[0].0], fields[FILE_FIELDS[0].1]) = (json!(""), json!(""));
    }
    set_fields(paths, kind, name, &fields)
}

/// Sets the fields that are not null. An empty value, or `false`, removes a field.
fn set_fields(paths: &[PathBuf], kind: &str, name: &str, fields: &Value) -> Result<()> {
    let change = |config: &mut Kubeconfig| {
        let list = entries(config, kind);
        let index = list.iter().position(|entry| entry.name == name).unwrap_or_else(|| {
            list.push(Named { name: name.to_owned(), ..Named::default() });
            list.len() - 1
        });
        let mut body = list[index].body.get(kind).and_then(Value::as_object).cloned().unwrap_or_default();
        for (field, value) in fields.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            if *value == "" || *value == false {
                body.remove(field);
            } else {
                body.insert(field.clone(), value.clone());
            }
        }
        list[index].body.insert(kind.to_owned(), Value::Object(body));
    };
    edit(paths, |config| entries(config, kind).iter().any(|entry| entry.name == name), change).map(drop)
}

fn embedded(path: &std::path::Path) -> Result<String> {
    Ok(base64::engine::general_purpose::STANDARD.encode(crate::create::read_pem(path)?))
}

fn delete(paths: &[PathBuf], mut merged: Kubeconfig, kind: &str, name: &str) -> Result<()> {
    let has = |config: &mut Kubeconfig| entries(config, kind).iter().any(|entry| entry.name == name);
    if !has(&mut merged) {
        bail!(
            "cannot delete {kind} {name}, not in {}",
            paths.first().map(|path| path.display().to_string()).unwrap_or_default()
        );
    }
    let path = edit(paths, has, |config| entries(config, kind).retain(|entry| entry.name != name))?;
    if kind == "context" && merged.current_context == name {
        eprintln!(
            "warning: this removed your active context, use \"kubectl config use-context\" to select a different one"
        );
    }
    println!("deleted {kind} {name} from {}", path.display());
    Ok(())
}

impl View {
    fn render(&self, mut config: Kubeconfig, flags: &Flags) -> Result<String> {
        ensure!(self.merge || flags.kubeconfig.is_some(), "if merge==false a precise file must be specified");
        if !self.flatten {
            restore_stored_paths(&mut config, &flags.kubeconfig_paths())?;
        }

        (config.api_version, config.kind) = ("v1".to_owned(), "Config".to_owned());
        if self.minify {
            let name = flags.context.clone().unwrap_or_else(|| config.current_context.clone());
            config.contexts.retain(|context| context.name == name);
            let context = config.contexts.first().cloned().with_context(|| format!("cannot locate context {name}"))?;
            config.clusters.retain(|cluster| cluster.name == context_field(&context, "cluster"));
            config.users.retain(|user| user.name == context_field(&context, "user"));
            config.current_context = name;
        }
        for kind in ["cluster", "context", "user"] {
            entries(&mut config, kind).sort_by(|a, b| a.name.cmp(&b.name));
            for body in
                entries(&mut config, kind).iter_mut().filter_map(|entry| entry.body.get_mut(kind)?.as_object_mut())
            {
                for (path_field, data_field) in FILE_FIELDS.into_iter().filter(|_| self.flatten) {
                    if let Some(Value::String(path)) = body.remove(path_field) {
                        body.insert(data_field.to_owned(), embedded(path.as_ref())?.into());
                    }
                }
                for (field, value) in body.iter_mut().filter(|_| !self.raw && !self.flatten) {
                    match field.as_str() {
                        "token" | "password" => *value = "REDACTED".into(),
                        field if field.ends_with("-data") => *value = "DATA+OMITTED".into(),
                        _ => {}
                    }
                }
            }
        }
        let mut value = json!(&config);
        value["current-context"] = config.current_context.into();
        for list in ["clusters", "contexts", "users"] {
            if value[list] == json!([]) {
                value[list] = Value::Null;
            }
        }
        self.print.printer_or(Format::Yaml)?.render(&value)
    }
}
