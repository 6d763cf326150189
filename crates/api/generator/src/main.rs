//! Generates the Rust code of `conclave-api` from its `.proto` files. `cargo xtask protos` runs
//! this program. The program uses the library protox, so it does not need protoc.

#![forbid(unsafe_code)]

use std::{error::Error, fs, path::Path};

use protox::prost::Message;

// A unit test of `conclave-api` also uses `protos.rs`.
#[path = "../../src/protos.rs"]
mod protos;

/// Messages that contain a password, a password hash or a token. The module `secrets` implements
/// `Debug` for these messages, and omits the secret fields from the output.
const SECRETS: [&str; 9] = [
    ".authpb.User",
    ".etcdserverpb.AuthenticateRequest",
    ".etcdserverpb.AuthenticateResponse",
    ".etcdserverpb.AuthUserAddRequest",
    ".etcdserverpb.AuthUserChangePasswordRequest",
    ".conclave.kv.v1.AddUser",
    ".conclave.kv.v1.ChangePassword",
    ".conclave.kv.v1.UserRecord",
    ".conclave.v1.Part",
];

/// The files whose messages can get new fields without breaking programs.
const GROWING: &[&str] = &[
    "conclave/following.proto",
    "conclave/v1/archive.proto",
    "conclave/v1/fleet.proto",
    "conclave/v1/following.proto",
    "conclave/v1/report.proto",
    "conclave/v1/room.proto",
    "conclave/v1/tenants.proto",
];

fn main() -> Result<(), Box<dyn Error>> {
    let api = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let (sources, generated) = (api.join("proto"), api.join("src").join("generated"));
    let protos = protos::read(&sources)?;
    let files = protox::compile(protos.keys(), [&sources])?;
    if generated.exists() {
        fs::remove_dir_all(&generated)?; // Also removes code of deleted `.proto` files.
    }
    fs::create_dir_all(&generated)?;
    fs::write(generated.join("protos.hash"), format!("{:016x}\n", protos::hash(&protos)))?;
    let mut descriptors = files.clone();
    for file in &mut descriptors.file {
        // The descriptors do not need the comments of the `.proto` files.
        file.source_code_info = None;
    }
    fs::write(generated.join("descriptors.bin"), descriptors.encode_to_vec())?;
    let mut methods = Vec::new();
    for file in &files.file {
        for service in &file.service {
            let path = |method: &str| format!("/{}.{}/{method}", file.package(), service.name());
            methods.extend(service.method.iter().map(|method| path(method.name())));
        }
    }
    fs::write(generated.join("methods.rs"), format!("&{methods:#?}\n"))?;
    let services = tonic_prost_build::configure()
        .server_mod_attribute(".", r#"#[cfg(feature = "services")]"#)
        .client_mod_attribute(".", r#"#[cfg(feature = "clients")]"#)
        .generate_default_stubs(true)
        .codec_path("crate::codec::ExactCodec");
    let mut config = prost_build::Config::new();
    for file in files.file.iter().filter(|file| GROWING.contains(&file.name())) {
        for message in &file.message_type {
            let path = format!(".{}.{}", file.package(), message.name());
            config.message_attribute(path, "#[non_exhaustive]");
        }
    }
    config
        .bytes(["."])
        .skip_debug(SECRETS)
        // Box the large variant to keep `Command` small, because a store decodes a `Command` for
        // each put.
        .boxed(".conclave.kv.v1.Command.feature_operation.transaction_step")
        .enum_attribute(".conclave.kv.v1.Command.feature_operation", "#[non_exhaustive]")
        .service_generator(services.service_generator())
        .out_dir(&generated)
        .compile_fds(files)?;
    println!("generated the code of {} files", protos.len());
    Ok(())
}
