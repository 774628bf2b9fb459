//! The `warren` binary. It connects the command line to the server.

use warren::start;

fn main() {
    // The files that Warren writes contain keys, password hashes and messages.
    warren_cluster::files::keep_to_this_account();
    let server = warren_cli::Server {
        check: start::check,
        run: start::run,
    };
    std::process::exit(warren_cli::run(&server));
}
