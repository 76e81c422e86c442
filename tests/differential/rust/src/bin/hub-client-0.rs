//! The same as `hub-client`, with hf-hub 0.4.

use std::panic::{AssertUnwindSafe, catch_unwind};

use hf_hub_0::api::sync::ApiBuilder;
use hf_hub_0::{Repo, RepoType};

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
