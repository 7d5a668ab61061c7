//! Counts the steps that a template takes and the bytes that its functions handle, and stops it at a limit.
//!
//! The template engine has no hook for this, so the meter inserts calls of its own functions into the syntax tree.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use gotmpl::parse::{ActionNode, CommandNode, Expr, ListNode, Node, Number, PipeNode, SmolStr};
use gotmpl::{Template, TemplateError, Value};
use shoal_api::template::check_value_size;

// These names contain a space, so a template cannot call the functions itself.
const COUNT_STEPS: &str = "count steps";
const COUNT_BYTES: &str = "count bytes";

/// Functions that neither copy nor scan their arguments.
const CHEAP_FUNCTIONS: [&str; 5] = ["and", "index", "len", "not", "or"];
/// Looking up a name costs another step for each of this many bytes.
const NAME_BYTES_PER_STEP: usize = 64;
/// The cost of starting any template.
const START_STEPS: usize = 100;
/// The cost of a call of [`printf`], which parses a small template.
const PRINTF_STEPS: usize = 20;
/// The engine's limit on a width or precision in `printf`.
const WIDTH_MAX: usize = u16::MAX as usize;

/// The steps and bytes that templates may still use. Clones share them.
#[derive(Clone)]
pub(crate) struct Budget {
    steps: Arc<Counter>,
    bytes: Arc<Counter>,
}

impl Budget {
    /// Returns the budget of a secret or config.
    pub(crate) fn of_file() -> Self {
        Self::new(4_000_000, 32 << 20)
    }

    /// Returns the budget that the strings of a spec share.
    pub(crate) fn of_spec() -> Self {
        Self::new(200_000, 4 << 20)
    }

    /// Returns the budget of a host name or a log tag. Every node expands the host name of every task.
    pub(crate) fn of_name() -> Self {
        Self::new(3_000, 256 << 10)
    }

    fn new(steps: usize, bytes: usize) -> Self {
        Self {
            steps: Arc::new(Counter { used: AtomicUsize::new(0), max: steps, unit: "steps" }),
            bytes: Arc::new(Counter { used: AtomicUsize::new(0), max: bytes, unit: "bytes for intermediate values" }),
        }
    }

    /// Counts the steps for parsing a template.
    pub(super) fn count_source(&self, source: &str) -> Result<(), TemplateError> {
        self.steps.add(START_STEPS + source.len())
    }

    pub(crate) fn is_exceeded(&self) -> bool {
        self.steps.add(0).is_err() || self.bytes.add(0).is_err()
    }
}

/// Returns a template whose named templates fail when they exceed the budget.
pub(super) fn attach(mut template: Template, budget: &Budget) -> Template {
    let names: Vec<String> = template.templates().into_iter().map(str::to_owned).collect();
    for name in names {
        let mut tree = template.lookup(&name).expect("the template has listed this name").clone();
        meter_list(&mut tree);
        template = template.add_parse_tree(&name, tree);
    }

    let Budget { steps, bytes } = budget.clone();
    let nothing = Value::String(Arc::from(""));
    template
        .func("printf", printf)
        .func(COUNT_STEPS, move |given| {
            let [Value::Int(count)] = given else { unreachable!("the meter passes one number") };
            steps.add(*count as usize)?;
            Ok(nothing.clone())
        })
        .func(COUNT_BYTES, move |given| {
            let size = size(&given[0]);
            check_value_size(size)?;
            bytes.add(size)?;
            Ok(given[0].clone())
        })
}

struct Counter {
    used: AtomicUsize,
    max: usize,
    unit: &'static str,
}

impl Counter {
    fn add(&self, amount: usize) -> Result<(), TemplateError> {
        let Self { used, max, unit } = self;
        if used.fetch_add(amount, Ordering::Relaxed) + amount > *max {
            return Err(TemplateError::Exec(format!("the limit of {max} {unit} is exceeded: simplify the template")));
        }
        Ok(())
    }
}

/// Makes a list count its own steps each time it runs.
fn meter_list(list: &mut ListNode) {
    let steps: usize = list.nodes.iter_mut().map(meter_node).sum();

    let pos = list.pos;
    let count = Expr::Number(pos, Number::Int(steps.max(1) as i64));
    list.nodes.insert(0, Node::Action(ActionNode { pos, pipe: call(COUNT_STEPS, count) }));
}

/// Meters a node, and returns its steps without the steps of nested lists.
fn meter_node(node: &mut Node) -> usize {
    match node {
        Node::Action(action) => meter_pipe(&mut action.pipe),
        Node::If(branch) | Node::Range(branch) | Node::With(branch) => {
            meter_list(&mut branch.body);
            if let Some(list) = &mut branch.else_body {
                meter_list(list);
            }
            meter_pipe(&mut branch.pipe)
        }
        Node::Template(called) => name_steps(&called.name) + called.pipe.as_mut().map_or(0, meter_pipe),
        Node::List(list) => {
            meter_list(list);
            1
        }
        Node::Text(_) | Node::Define(_) | Node::Break(_) | Node::Continue(_) => 1,
    }
}

/// Makes a pipeline count the arguments and the result of each function, and returns its steps.
fn meter_pipe(pipe: &mut PipeNode) -> usize {
    let count_piped = CommandNode { pos: pipe.pos, args: vec![Expr::Identifier(pipe.pos, COUNT_BYTES.into())] };
    let mut steps = pipe.decl.iter().map(name_steps).sum();

    for mut command in std::mem::take(&mut pipe.commands) {
        steps += command.args.iter_mut().map(meter_expression).sum::<usize>();
        if !command.args.first().is_some_and(is_costly_function) {
            pipe.commands.push(command);
            continue;
        }

        for argument in command.args.split_off(1) {
            command.args.push(Expr::Pipe(argument.pos(), call(COUNT_BYTES, argument)));
        }
        if !pipe.commands.is_empty() {
            pipe.commands.push(count_piped.clone());
        }
        pipe.commands.extend([command, count_piped.clone()]);
    }
    steps
}

fn meter_expression(expression: &mut Expr) -> usize {
    match expression {
        Expr::Pipe(_, pipe) => 1 + meter_pipe(pipe),
        Expr::Chain(_, inner, fields) => meter_expression(inner) + fields.iter().map(name_steps).sum::<usize>(),
        Expr::Field(_, fields) => fields.iter().map(name_steps).sum(),
        Expr::Variable(_, name, fields) => name_steps(name) + fields.iter().map(name_steps).sum::<usize>(),
        Expr::Identifier(_, name) if name == "printf" => PRINTF_STEPS,
        Expr::Dot(_) | Expr::Identifier(..) | Expr::String(..) | Expr::Number(..) | Expr::Bool(..) | Expr::Nil(_) => 1,
    }
}

fn name_steps(name: &SmolStr) -> usize {
    1 + name.len() / NAME_BYTES_PER_STEP
}

fn is_costly_function(expression: &Expr) -> bool {
    match expression {
        Expr::Identifier(_, name) => !CHEAP_FUNCTIONS.contains(&name.as_str()),
        Expr::Chain(_, inner, _) => is_costly_function(inner),
        _ => false,
    }
}

fn call(function: &str, argument: Expr) -> PipeNode {
    let pos = argument.pos();
    let command = CommandNode { pos, args: vec![Expr::Identifier(pos, function.into()), argument] };
    PipeNode { pos, decl: Vec::new(), commands: vec![command], is_assign: false }
}

/// Returns roughly how much memory a copy of a value takes.
fn size(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len(),
        Value::List(items) => items.iter().map(|item| size_of::<Value>() + size(item)).sum(),
        Value::Map(fields) => fields.iter().map(|(name, item)| size_of::<Value>() + name.len() + size(item)).sum(),
        _ => size_of::<u64>(),
    }
}

/// Go's `printf`, which first checks the size of its result. Widths and repeated arguments make a short format huge.
fn printf(given: &[Value]) -> Result<Value, TemplateError> {
    if let [Value::String(format), arguments @ ..] = given {
        check_value_size(printed_size(format, arguments))?;
    }

    // The engine does not export its `printf`.
    let arguments: String = (0..given.len()).map(|index| format!(" (index . {index})")).collect();
    let printed = gotmpl::execute(&format!("{{{{printf{arguments}}}}}"), &Value::List(given.into()))?;
    Ok(Value::String(printed.into()))
}

/// Estimates the size of the result of `printf`, before escaping.
fn printed_size(format: &str, arguments: &[Value]) -> usize {
    let largest = arguments.iter().map(size).max().unwrap_or(0);
    let mut total = format.len() + arguments.iter().map(size).sum::<usize>();
    let mut repeats_arguments = false;

    for directive in format.split('%').skip(1) {
        let options = directive.split(char::is_alphabetic).next().unwrap_or_default();
        for width in options.split(|letter: char| !letter.is_ascii_digit()).filter(|digits| !digits.is_empty()) {
            total += width.parse().unwrap_or(WIDTH_MAX).min(WIDTH_MAX);
        }
        total += options.matches('*').count() * WIDTH_MAX;

        repeats_arguments |= options.contains('[');
        if repeats_arguments {
            total += largest;
        }
    }
    total
}
