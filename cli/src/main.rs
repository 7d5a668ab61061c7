//! The `shoal` binary. The code is in the library, so that tests in other crates can call it.

fn main() -> std::process::ExitCode {
    shoal_cli::main()
}
