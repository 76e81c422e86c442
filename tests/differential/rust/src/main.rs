//! Downloads files with hf-hub: `hub-client REPOSITORY REVISION PATH...`.
//!
//! It prints one line for each file: where it is, or the kind of the error.

use std::panic::{catch_unwind, AssertUnwindSafe};

use hf_hub::api::sync::ApiBuilder;
use hf_hub::{Repo, RepoType};

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let api = ApiBuilder::from_env().with_progress(false).build().unwrap();
    let name = arguments[0].clone();
    let repository = api.repo(Repo::with_revision(
        name,
        RepoType::Model,
        arguments[1].clone(),
    ));
    for path in &arguments[2..] {
        match catch_unwind(AssertUnwindSafe(|| repository.get(path))) {
            Ok(Ok(file)) => println!("file {}", file.display()),
            Ok(Err(error)) => println!("error {}", format!("{error:?}").split('(').next().unwrap()),
            Err(_) => println!("error panic"),
        }
    }
}
