//! Sources of the configuration: command line, environment variables and a YAML file.
//!
//! Each source is translated to command line arguments, so that one parser checks the values of all three.
//!
//! | Source | Overrides | Unknown names |
//! | --- | --- | --- |
//! | arguments | defaults; a variable for the same flag is an error, as in etcd | error |
//! | `TAFFRAIL_*` | `ETCD_*` | warning |
//! | `ETCD_*` | defaults | warning |
//! | configuration file | everything else, as in etcd | warning |

use std::any::TypeId;
use std::error::Error as _;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command, FromArgMatches};
use serde_json::Value;
use yaml_rust2::{Yaml, YamlLoader};

use super::flags::{self, CommandLine};
use super::ignored_flags;

/// Variables that etcd or its start scripts read, but that are no flags.
const OTHER_ETCD_VARIABLES: &[&str] = &["ETCD_UNSUPPORTED_ARCH", "ETCD_VERIFY"];

/// etcd's error for a variable whose flag is set too. Which of the two is meant is not known.
const SHADOWED: &str = "conflicting environment variable is shadowed by corresponding command-line flag \
                        (either unset environment variable or disable flag)";

/// Flags that may contain a password.
const SECRET: &[&str] = &["discovery-password", "discovery-user"];

/// Why there is no configuration.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    /// The user asked for help. This is its text.
    #[error("{0}")]
    Help(String),
    /// The configuration is invalid. One line describes the error.
    #[error("{0}")]
    Invalid(String),
}

impl ConfigError {
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::Invalid(message.into())
    }

    /// Shortens the parser's error to one line.
    ///
    /// The parser's error has several lines with the usage. Service managers show only the last lines of a
    /// failed start, so the reason must fit into one.
    fn from_clap(error: &clap::Error, source: &str) -> Self {
        let text = error.render().to_string();
        if matches!(
            error.kind(),
            ErrorKind::DisplayHelp | ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand
        ) {
            return Self::Help(text);
        }
        if let Some(message) = invalid_value(error) {
            return Self::Invalid(format!("{source}{message}"));
        }
        let message: Vec<_> = text.lines().take_while(|line| !line.is_empty()).map(str::trim).collect();
        let message = message.join(" ");
        let message = message.strip_prefix("error: ").unwrap_or(&message);
        Self::Invalid(format!("{source}{message}{}", suggestion(error)))
    }
}

/// Go's error for an invalid value, if this is one.
fn invalid_value(error: &clap::Error) -> Option<String> {
    let text = |kind| match error.get(kind)? {
        ContextValue::String(text) if !text.is_empty() => Some(text.as_str()),
        _ => None,
    };
    let (flag, value) = (text(ContextKind::InvalidArg)?, text(ContextKind::InvalidValue)?);
    let flag = flag.strip_prefix('-')?.split(' ').next()?;
    let reason = match (error.get(ContextKind::ValidValue), error.source()) {
        (Some(ContextValue::Strings(valid)), _) => {
            format!("invalid value {value:?}, expected {}", valid.join(" or "))
        }
        (_, Some(reason)) => reason.to_string(),
        _ => return None,
    };
    Some(format!("invalid value {value:?} for flag {flag}: {reason}"))
}

/// The similar names that the parser has found, to correct a typing error.
fn suggestion(error: &clap::Error) -> String {
    let suggested =
        error.get(ContextKind::SuggestedArg).or_else(|| error.get(ContextKind::SuggestedSubcommand));
    match suggested {
        Some(ContextValue::String(name)) => format!("; did you mean '{name}'?"),
        Some(ContextValue::Strings(names)) if !names.is_empty() => {
            format!("; did you mean '{}'?", names.join("', '"))
        }
        _ => String::new(),
    }
}

/// The configuration from all sources.
pub(super) struct Parsed {
    pub(super) flags: CommandLine,
    /// To log them once the log is open.
    pub(super) warnings: Vec<String>,
    /// The flags that were set, as a JSON object.
    pub(super) configured: String,
}

/// Parses all sources.
///
/// As in etcd, a flag and an environment variable for the same setting exclude each other, and a configuration
/// file replaces both.
///
/// # Errors
/// [`ConfigError::Help`], or [`ConfigError::Invalid`] with the source of the invalid value.
pub(super) fn parse(
    arguments: impl Iterator<Item = OsString>,
    environment: impl Iterator<Item = (OsString, OsString)>,
) -> Result<Parsed, ConfigError> {
    let command = flags::command();
    let arguments: Vec<_> = arguments.skip(1).map(|argument| normalize(&command, argument)).collect();
    let (line, matches) = parse_arguments(&command, &arguments, "")?;
    // Subcommands use only their own flags: `ETCD_DATA_DIR` of a running server must not decide which
    // directory `taffrail recover` changes.
    if line.version || line.command.is_some() {
        return Ok(Parsed { flags: line, warnings: Vec::new(), configured: String::new() });
    }
    let mut warnings = Vec::new();
    let mut environment = from_environment(&command, &set_names(&command, &matches), environment);
    // The file may be named in the environment too. The flags were parsed for that alone, and all others are
    // ignored now.
    let (line, matches) = match line.config_file.or_else(|| environment.config_file()) {
        Some(path) => {
            let mut ignored = set_names(&command, &matches);
            ignored.retain(|flag| flag != "--config-file");
            if !environment.arguments.is_empty() {
                ignored.push("environment variables".to_owned());
            }
            warn(&mut warnings, "ignored because --config-file is set", &ignored);
            let file = from_file(&command, &path)
                .map_err(|error| ConfigError::invalid(format!("configuration file: {error:#}")))?;
            warn(&mut warnings, "unknown names in the configuration file", &file.unknown);
            parse_arguments(&command, &file.arguments, "configuration file: ")?
        }
        None => {
            if let Some(variable) = environment.shadowed {
                return Err(ConfigError::invalid(format!("{SHADOWED}: {variable}")));
            }
            warn(&mut warnings, "unknown environment variables", &environment.unknown);
            // Parsed alone first, so that the error names the source.
            parse_arguments(&command, &environment.arguments, "environment: ")?;
            environment.arguments.extend(arguments);
            parse_arguments(&command, &environment.arguments, "")?
        }
    };
    if let Some(message) = ignored_flags::rejection(&matches) {
        return Err(ConfigError::Invalid(message));
    }
    warn(&mut warnings, "flags of etcd that have no effect in Taffrail", &ignored_flags::ignored(&matches));
    warnings.extend(ignored_flags::remarks(&matches));
    Ok(Parsed { configured: configured(&command, &matches), flags: line, warnings })
}

/// The values of all flags that were set, as a JSON object.
fn configured(command: &Command, matches: &ArgMatches) -> String {
    let flags = set_flags(command, matches).filter_map(|flag| {
        let name = flag.get_long().filter(|name| !SECRET.contains(name))?;
        let values = matches.get_raw(flag.get_id().as_str()).into_iter().flatten();
        let value = match ignored_flags::enforced_value(name) {
            Some(value) => value.to_owned(),
            None => values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(","),
        };
        // Numbers and booleans are no texts in JSON.
        Some((name.to_owned(), serde_json::from_str(&value).unwrap_or(Value::String(value))))
    });
    Value::Object(flags.collect()).to_string()
}

/// Adds a warning that lists the names, unless there are none.
fn warn(warnings: &mut Vec<String>, message: &str, names: &[String]) {
    if !names.is_empty() {
        warnings.push(format!("{message}: {}", names.join(", ")));
    }
}

/// Parses arguments that come from one source, whose name precedes an error.
fn parse_arguments(
    command: &Command,
    arguments: &[OsString],
    source: &str,
) -> Result<(CommandLine, ArgMatches), ConfigError> {
    let arguments = std::iter::once("taffrail".into()).chain(arguments.iter().cloned());
    let parsed = command.clone().try_get_matches_from(arguments).and_then(|matches| {
        let line = CommandLine::from_arg_matches(&matches)?;
        Ok((line, matches))
    });
    parsed.map_err(|error| ConfigError::from_clap(&error, source))
}

/// The flags among the arguments.
fn set_flags<'a>(command: &'a Command, matches: &ArgMatches) -> impl Iterator<Item = &'a Arg> {
    let is_set = |flag: &&Arg| matches.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine);
    command.get_arguments().filter(is_set)
}

/// The names of these flags.
fn set_names(command: &Command, matches: &ArgMatches) -> Vec<String> {
    set_flags(command, matches).filter_map(Arg::get_long).map(|name| format!("--{name}")).collect()
}

/// The arguments from one source.
#[derive(Debug, Default)]
struct Arguments {
    /// Each is `--name=value`.
    arguments: Vec<OsString>,
    /// Names that are no flags.
    unknown: Vec<String>,
    /// An environment variable whose flag is on the command line.
    shadowed: Option<String>,
}

impl Arguments {
    fn set(&mut self, flag: &str, value: &str) {
        self.arguments.push(format!("--{flag}={value}").into());
    }

    /// The configuration file that these arguments name. The last one is valid, as for the parser.
    fn config_file(&self) -> Option<PathBuf> {
        let mut paths =
            self.arguments.iter().filter_map(|argument| argument.to_str()?.strip_prefix("--config-file="));
        paths.next_back().map(PathBuf::from)
    }
}

/// Adapts an argument to the parser. Go accepts one or two dashes before a flag, and flags that etcd declared stable
/// may still have the prefix `experimental-`.
fn normalize(command: &Command, argument: OsString) -> OsString {
    let Some(text) = argument.to_str().and_then(|text| text.strip_prefix('-')) else {
        return argument;
    };
    let text = text.strip_prefix('-').unwrap_or(text);
    let (name, value) = text.split_at(text.find('=').unwrap_or(text.len()));
    // What remains are short flags such as `-V`, and negative numbers, which are the value of the flag
    // before.
    if name.len() < 2 || !name.starts_with(|first: char| first.is_ascii_alphabetic()) {
        return argument;
    }
    format!("--{}{value}", stable_name(command, name)).into()
}

/// Removes the prefix `experimental-` if there is a flag without it. etcd renames a flag in this way when its
/// feature is stable, and manifests keep the old name for years.
fn stable_name<'a>(command: &Command, name: &'a str) -> &'a str {
    name.strip_prefix("experimental-").filter(|stable| is_flag(command, stable)).unwrap_or(name)
}

fn is_flag(command: &Command, name: &str) -> bool {
    command.get_arguments().any(|flag| flag.get_long() == Some(name))
}

fn is_duration(command: &Command, name: &str) -> bool {
    let mut flags = command.get_arguments().filter(|flag| flag.get_long() == Some(name));
    flags.any(|flag| flag.get_value_parser().type_id() == TypeId::of::<Duration>())
}

/// Reads `ETCD_<NAME>` and then `TAFFRAIL_<NAME>`, which overrides it. Empty variables count as unset, except
/// that they too conflict with a flag in `flags`.
///
/// Unknown variables cannot be errors: for a service with the name `etcd`, Kubernetes sets variables such as
/// `ETCD_PORT` in every pod of the namespace.
fn from_environment(
    command: &Command,
    flags: &[String],
    variables: impl Iterator<Item = (OsString, OsString)>,
) -> Arguments {
    let variables: Vec<(String, String)> = variables
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let mut found = Arguments::default();
    for prefix in ["ETCD_", "TAFFRAIL_"] {
        for (variable, value) in &variables {
            let Some(name) = variable.strip_prefix(prefix) else { continue };
            let name = name.to_ascii_lowercase().replace('_', "-");
            let flag = stable_name(command, &name);
            if flags.contains(&format!("--{flag}")) {
                found.shadowed = Some(variable.clone());
            }
            if value.is_empty() {
                continue;
            }
            if is_flag(command, flag) {
                found.set(flag, value);
            } else if !OTHER_ETCD_VARIABLES.contains(&variable.as_str()) {
                found.unknown.push(variable.clone());
            }
        }
    }
    found
}

/// Reads a YAML file in etcd's format.
fn from_file(command: &Command, path: &Path) -> Result<Arguments> {
    let text = std::fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    from_yaml(command, &text).with_context(|| format!("in {}", path.display()))
}

/// Converts each entry to an argument. An empty file is valid and means the defaults.
fn from_yaml(command: &Command, text: &str) -> Result<Arguments> {
    let mut found = Arguments::default();
    let documents = YamlLoader::load_from_str(text).context("invalid YAML")?;
    match documents.first() {
        None | Some(Yaml::Null) => {}
        Some(Yaml::Hash(entries)) => {
            for (name, value) in entries {
                set_from_yaml(&mut found, command, (name, value))?;
            }
        }
        Some(_) => bail!("expected names and values"),
    }
    Ok(found)
}

/// Adds one entry. In etcd's format, the TLS files of clients and of peers and the flags for discovery are in sections.
fn set_from_yaml(found: &mut Arguments, command: &Command, (name, value): (&Yaml, &Yaml)) -> Result<()> {
    let name = name.as_str().context("names must be text")?;
    let prefix = match name {
        "client-transport-security" => Some(""),
        "peer-transport-security" => Some("peer-"),
        // The others are within the first one.
        "discovery-config" | "discovery-client" | "discovery-secure" | "discovery-auth" => Some("discovery-"),
        _ => None,
    };
    if let (Some(prefix), Yaml::Hash(section)) = (prefix, value) {
        for (inner, value) in section {
            let inner = section_flag(prefix, inner.as_str().context("names must be text")?);
            set_from_yaml(found, command, (&Yaml::String(inner), value))?;
        }
        return Ok(());
    }
    let name = stable_name(command, name);
    match yaml_value(command, name, value)? {
        Some(value) if is_flag(command, name) => found.set(name, &value),
        // etcd has no flag for it, but enforces it.
        Some(value) if name == "allowed-cn" && !value.is_empty() => {
            bail!("allowed-cn is not supported for clients: use allowed-hostname")
        }
        Some(_) => found.unknown.push(name.to_owned()),
        None => {}
    }
    Ok(())
}

/// Returns the flag for an entry of a `*-transport-security` section. Inside the sections, some names differ
/// from those of the flags.
fn section_flag(prefix: &str, name: &str) -> String {
    match (prefix, name) {
        ("", "allowed-hostname" | "allowed-hostnames") => "client-cert-allowed-hostname".to_owned(),
        ("", "crl-file") => "client-crl-file".to_owned(),
        ("discovery-", "username") => "discovery-user".to_owned(),
        ("peer-", "allowed-cn" | "allowed-hostname") => format!("peer-cert-{name}"),
        _ => format!("{prefix}{name}"),
    }
}

/// Returns a value as text, or `None` if it is empty.
fn yaml_value(command: &Command, name: &str, value: &Yaml) -> Result<Option<String>> {
    Ok(match value {
        // etcd's sample file lists all names, most of them without a value.
        Yaml::Null => None,
        Yaml::String(text) if text.is_empty() => None,
        Yaml::String(text) | Yaml::Real(text) => Some(text.clone()),
        Yaml::Boolean(value) => Some(value.to_string()),
        // etcd decodes the file into Go's `time.Duration`, which is a number of nanoseconds in YAML. Texts such as `5s` are
        // accepted here too.
        Yaml::Integer(nanos) if is_duration(command, name) => Some(format!("{nanos}ns")),
        Yaml::Integer(value) => Some(value.to_string()),
        Yaml::Array(items) => {
            let items: Result<Vec<_>> = items.iter().map(|item| yaml_value(command, name, item)).collect();
            Some(items?.into_iter().flatten().collect::<Vec<_>>().join(","))
        }
        _ => bail!("{name}: expected a single value or a list"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_one_dash_and_experimental_names() {
        let given =
            ["taffrail", "-data-dir=d", "--experimental-watch-progress-notify-interval", "5s", "-V", "-12"];
        let command = flags::command();
        let normalized = given.map(|argument| normalize(&command, argument.into()));
        let expected = ["taffrail", "--data-dir=d", "--watch-progress-notify-interval", "5s", "-V", "-12"];
        assert_eq!(normalized, expected);
    }

    #[test]
    fn taffrail_variables_override_etcd_variables() {
        let variables =
            [("TAFFRAIL_NAME", "b"), ("ETCD_NAME", "a"), ("ETCD_PORT", "x"), ("ETCD_DATA_DIR", "")];
        let variables = variables.iter().map(|(name, value)| (name.into(), value.into()));
        let found = from_environment(&flags::command(), &[], variables);
        assert_eq!(found.arguments, ["--name=a", "--name=b"]);
        assert_eq!(found.unknown, ["ETCD_PORT"]);
    }

    #[test]
    fn reads_a_configuration_file_of_etcd() {
        let text = "name: n\nlisten-client-urls: http://127.0.0.1:1,http://127.0.0.1:2\nlog-outputs: [stderr]\n\
                    client-transport-security:\n  cert-file: c.pem\n  client-cert-auth: true\n\
                    peer-transport-security:\n  cert-file: p.pem\n\
                    watch-progress-notify-interval: 5000000000\nwal-dir:\nbogus: 1\ncorrupt-check-time: 0\n";
        let found = from_yaml(&flags::command(), text).unwrap();
        let expected = [
            "--name=n",
            "--listen-client-urls=http://127.0.0.1:1,http://127.0.0.1:2",
            "--log-outputs=stderr",
            "--cert-file=c.pem",
            "--client-cert-auth=true",
            "--peer-cert-file=p.pem",
            "--watch-progress-notify-interval=5000000000ns",
            "--corrupt-check-time=0ns",
        ];
        assert_eq!(found.arguments, expected);
        assert_eq!(found.unknown, ["bogus"]);
    }

    #[test]
    fn rejects_common_names_for_clients_unless_there_are_none() {
        let read = |names| {
            from_yaml(&flags::command(), &format!("client-transport-security:\n  allowed-cn: {names}"))
        };
        assert!(read("[a]").is_err() && read("[]").is_ok() && read("").is_ok());
    }

    #[test]
    fn rejects_files_without_names_and_values() {
        for text in ["- a\n- b\n", "name: {a: b}\n", "a: [\n"] {
            assert!(from_yaml(&flags::command(), text).is_err(), "{text}");
        }
    }
}
