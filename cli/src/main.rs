//! The binary `shoal`. All of it is in the library, which cargo begins to compile before its dependencies are done.

fn main() -> std::process::ExitCode {
    shoal_cli::main()
}
