//! Rewrites the instructions from which buildah would silently build another image than Docker's default builder.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use shoal_api::paths::clean;
use shoal_images::{Digest, Image};

use super::Instruction;
use super::stages::Stages;
use super::words::{self, Variables};
use crate::buildah::Version;

/// The name of an additional build context that has no files.
pub(crate) const EMPTY_CONTEXT: &str = "shoal.empty";
/// The first version that is known to inherit arguments, keep changes in volumes, and resolve relative mount targets.
pub(crate) const MODERN: Version = Version(1, 43);
/// Maximum size of the text that stages inherit and that corrections add.
const ADDED_BYTES_MAX: usize = 4 << 20;

/// The settings that a stage takes over from its base image or from an earlier stage.
#[derive(Clone, Debug, Default)]
pub(crate) struct Inherited {
    shell: Vec<String>,
    /// The user as it is written, so it can contain variables. The same applies to the other texts.
    user: String,
    workdir: String,
    /// The text of each `ARG` instruction.
    arguments: Vec<String>,
    /// The text of each `VOLUME` instruction.
    volumes: Vec<String>,
    /// The names of the variables that `arguments` and `volumes` use.
    argument_inputs: BTreeSet<String>,
    volume_inputs: BTreeSet<String>,
    /// Whether a variable has changed since the default of an argument used it.
    has_changed_default: bool,
    /// The variable whose change has forced the volumes to be declared before the end.
    changed_volume_input: Option<String>,
}

impl Inherited {
    pub(crate) fn from_image(image: &Image) -> Self {
        let config = image.config.config().clone().unwrap_or_default();
        let volumes = config.volumes().iter().filter(|paths| !paths.is_empty());
        Self {
            shell: image.docker.shell.clone().unwrap_or_default(),
            // The user becomes part of a flag, so it must be one word.
            user: config.user().clone().filter(|user| is_plain(user)).unwrap_or_default(),
            workdir: config.working_dir().clone().unwrap_or_default(),
            volumes: volumes.map(|paths| sorted_array(paths)).collect(),
            ..Self::default()
        }
    }

    fn bytes(&self) -> usize {
        let texts = self.shell.iter().chain(&self.arguments).chain(&self.volumes).chain([&self.user, &self.workdir]);
        texts.map(|text| size_of::<Instruction>() + text.len()).sum()
    }
}

/// Returns the corrected stages, or an error if this version of buildah would produce a different image.
///
/// `given` has the build arguments, and `bases` has the settings of each image.
pub(crate) fn apply(
    original: &Stages,
    mut bases: BTreeMap<String, Inherited>,
    given: &Variables,
    version: Version,
) -> Result<Stages, String> {
    let mut corrected = original.clone();
    let mut corrector = Corrector {
        version,
        given,
        globals: &original.globals,
        state: Inherited::default(),
        hidden: None,
        output: Vec::new(),
        added_bytes: 0,
    };

    for stage in &mut corrected.stages {
        corrector.state = bases.get(&stage.instructions[0].arguments).cloned().unwrap_or_default();
        for (index, instruction) in stage.instructions.iter().enumerate() {
            corrector
                .add(instruction.clone(), stage.instructions.get(index + 1))
                .map_err(|error| instruction.error(error))?;
        }

        stage.instructions = std::mem::take(&mut corrector.output);
        if let Some(name) = &stage.name {
            bases.insert(name.clone(), corrector.state.clone());
        }
    }

    // Old versions discard the changes that a step makes in a volume, so the volumes are declared last.
    if version < MODERN
        && let Some(last) = corrected.stages.last_mut()
    {
        corrector.declare_volumes();
        last.instructions.append(&mut corrector.output);
    }
    Ok(corrected)
}

struct Corrector<'a> {
    version: Version,
    given: &'a Variables,
    globals: &'a Variables,
    state: Inherited,
    /// A checksum of the inputs that buildah's cache has not seen. It compares most steps only by their first line,
    /// before it substitutes variables.
    hidden: Option<Digest>,
    /// The corrected instructions of the current stage.
    output: Vec<Instruction>,
    added_bytes: usize,
}

impl Corrector<'_> {
    fn add(&mut self, mut instruction: Instruction, next: Option<&Instruction>) -> Result<(), String> {
        let text = instruction.arguments.clone();
        match instruction.keyword {
            "FROM" => return self.start_stage(instruction),
            "WORKDIR" => return self.change_directory(instruction, next),
            "ENV" => self.assign(&instruction),
            "ARG" => {
                self.assign(&instruction);
                self.state.argument_inputs.extend(used_variables(&text));
                self.declare(&text)?;
                self.state.arguments.push(text);
            }
            "SHELL" => self.state.shell = instruction.list(),
            "USER" => self.state.user = text,
            "CMD" | "ENTRYPOINT" if !self.state.shell.is_empty() && !is_array(&text) => {
                instruction.arguments = Value::from_iter(self.state.shell.iter().cloned().chain([text])).to_string();
                self.count(instruction.arguments.len())?;
            }
            "VOLUME" if self.version < MODERN => {
                self.state.volume_inputs.extend(used_variables(&text));
                self.state.volumes.push(text);
                return Ok(());
            }
            "RUN" if self.version < MODERN => {
                if let Some(name) = &self.state.changed_volume_input {
                    return Err(format!(
                        "the step would lose its changes in volumes, because {name:.64} has changed since a VOLUME \
                         used it: use another name, or install buildah {MODERN}"
                    ));
                }
                for flag in &mut instruction.flags {
                    self.resolve_target(flag)?;
                }
            }
            _ => {}
        }

        self.push(instruction);
        Ok(())
    }

    fn start_stage(&mut self, from: Instruction) -> Result<(), String> {
        self.count(self.state.bytes())?;
        self.hidden = None;
        if self.version < MODERN && self.state.has_changed_default {
            return Err(format!(
                "an inherited ARG uses a variable that has changed since, and would get its new value: use ENV \
                 instead, or install buildah {MODERN}"
            ));
        }
        self.output.push(from);

        for text in self.state.arguments.clone() {
            self.declare(&text)?;
            if self.version < MODERN {
                self.output.push(Instruction::new("ARG", text));
            }
        }
        Ok(())
    }

    /// Prepares for an `ARG` or `ENV` instruction, which can change the meaning of moved and repeated instructions.
    fn assign(&mut self, instruction: &Instruction) {
        for (index, word) in words::split(&instruction.arguments).into_iter().enumerate() {
            let name = match word.split_once('=') {
                // `ENV A=$A` only makes an argument permanent.
                Some((name, value)) if is_variable(value, name) => continue,
                Some((name, _)) => name,
                None if index == 0 && instruction.keyword == "ENV" => word,
                None => continue,
            };

            self.state.has_changed_default |= self.state.argument_inputs.contains(name);
            if self.state.volume_inputs.contains(name) {
                self.declare_volumes();
                self.state.changed_volume_input = Some(name.to_owned());
            }
        }
    }

    fn declare_volumes(&mut self) {
        self.state.volume_inputs.clear();
        for paths in std::mem::take(&mut self.state.volumes) {
            self.push(Instruction::new("VOLUME", paths));
        }
    }

    /// Records everything that decides the values of an `ARG` instruction.
    fn declare(&mut self, text: &str) -> Result<(), String> {
        for word in words::split(text) {
            let name = word.split('=').next().unwrap_or_default();
            let input = format!("{word} {:?} {:?}", self.given.get(name), self.globals.get(name));
            self.count(input.len())?;
            self.hide(&input);
        }
        Ok(())
    }

    fn hide(&mut self, input: &str) {
        let earlier = self.hidden.map_or_default(|checksum| checksum.hex());
        self.hidden = Some(Digest::of(format!("{earlier} {input}").as_bytes()));
    }

    /// Adds an instruction. If it can depend on hidden inputs, their checksum comes first, as the name of an argument.
    fn push(&mut self, instruction: Instruction) {
        let has_heredocs = !instruction.heredocs.is_empty();
        if has_heredocs {
            self.hide(&instruction.heredocs.join("\n"));
        }

        let has_variables = instruction.flags.iter().chain([&instruction.arguments]).any(|text| text.contains('$'));
        if (has_heredocs || has_variables && instruction.keyword != "ARG")
            && let Some(checksum) = self.hidden.take()
        {
            self.output.push(Instruction::new("ARG", format!("SHOAL_INPUT_{:.16}=1", checksum.hex())));
        }
        self.output.push(instruction);
    }

    /// Creates a missing directory for the current user. buildah would leave that to the next step that uses it.
    fn change_directory(&mut self, instruction: Instruction, next: Option<&Instruction>) -> Result<(), String> {
        let Inherited { user, workdir, .. } = &mut self.state;
        if instruction.arguments.starts_with('/') {
            workdir.clear();
        }
        workdir.push('/');
        workdir.push_str(&instruction.arguments);

        let is_root = matches!(user.as_str(), "" | "root" | "0" | "0:0");
        let owner = if is_root { "--chown=0:0".to_owned() } else { format!("--chown={user}") };
        self.count(owner.len())?;
        self.push(instruction);

        if !next.is_some_and(|next| next.keyword == "RUN" || is_root && copies_here_as_root(next)) {
            let flags = vec![format!("--from={EMPTY_CONTEXT}"), owner];
            self.push(Instruction { flags, ..Instruction::new("COPY", "/ ./".to_owned()) });
        }
        Ok(())
    }

    /// Makes the target of a mount absolute.
    fn resolve_target(&mut self, flag: &mut String) -> Result<(), String> {
        let Some(mount) = flag.strip_prefix("--mount=") else { return Ok(()) };

        let mut options = Vec::new();
        for option in mount.split(',') {
            match option.split_once('=') {
                Some((name @ ("target" | "dst" | "destination"), path)) if !path.starts_with(['/', '$', '"', '\'']) => {
                    if !is_plain(&self.state.workdir) {
                        return Err(
                            "cannot resolve the mount's target in this WORKDIR: use an absolute path".to_owned()
                        );
                    }
                    self.count(self.state.workdir.len())?;
                    options.push(format!("{name}={}", clean(&format!("{}/{path}", self.state.workdir))));
                }
                _ => options.push(option.to_owned()),
            }
        }
        *flag = format!("--mount={}", options.join(","));
        Ok(())
    }

    fn count(&mut self, bytes: usize) -> Result<(), String> {
        self.added_bytes += bytes;
        if self.added_bytes > ADDED_BYTES_MAX {
            return Err(format!("the arguments and inherited settings are larger than {ADDED_BYTES_MAX} bytes"));
        }
        Ok(())
    }
}

fn used_variables(text: &str) -> Vec<String> {
    let mut names = Vec::new();
    for rest in text.split('$').skip(1) {
        let characters = rest.trim_start_matches('{').chars();
        names.push(characters.take_while(|next| next.is_alphanumeric() || *next == '_').collect::<String>());
    }
    names
}

fn copies_here_as_root(instruction: &Instruction) -> bool {
    let is_here = matches!(instruction.list().last().map(String::as_str), Some("." | "./"));
    instruction.keyword == "COPY" && instruction.flags.is_empty() && is_here
}

/// Returns `true` if a text has no variables, and needs no quotes in a flag.
fn is_plain(text: &str) -> bool {
    text.chars().all(|character| character.is_ascii_alphanumeric() || "/._-:@+".contains(character))
}

fn is_array(text: &str) -> bool {
    serde_json::from_str::<Vec<String>>(text).is_ok()
}

fn sorted_array(items: &[String]) -> String {
    let mut items = items.to_vec();
    items.sort();
    Value::from(items).to_string()
}

/// Returns `true` if a value consists of nothing but the variable `name`.
fn is_variable(value: &str, name: &str) -> bool {
    let Some(used) = value.trim_matches('"').strip_prefix('$') else { return false };
    used == name || used == format!("{{{name}}}")
}
