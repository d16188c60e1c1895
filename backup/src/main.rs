//! The `kv-backup` binary.

fn main() -> std::process::ExitCode {
    kv_types::commit::set(option_env!("KV_COMMIT"));
    kv_backup::main()
}
