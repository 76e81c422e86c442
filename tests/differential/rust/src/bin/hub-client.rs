//! Downloads files with hf-hub: `hub-client REPOSITORY REVISION PATH...`.
//!
//! It prints one line for each file: where it is, or the kind of the error.

use hf_hub::{HFClientSync, split_id};

fn main() {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let (owner, name) = split_id(&arguments[0]);
    let repository = HFClientSync::new().unwrap().model(owner, name);
    for path in &arguments[2..] {
        let download = repository.download_file().revision(&arguments[1]);
        match download.filename(path).send() {
            Ok(file) => println!("file {}", file.display()),
            Err(error) => {
                let text = format!("{error:?}");
                println!("error {}", text.split(['(', ' ']).next().unwrap());
            }
        }
    }
}
