//! Checks that `proto/src/generated` matches the output of `build.rs`. `make protos` regenerates the
//! directory.

use std::{env, fs, path::Path};

#[test]
fn the_committed_code_matches_the_proto_files() {
    let committed = Path::new(env!("CARGO_MANIFEST_DIR")).join("../src/generated");
    let mut compared = 0;
    for file in fs::read_dir(env!("OUT_DIR")).unwrap() {
        let file = file.unwrap();
        let (path, generated) = (committed.join(file.file_name()), fs::read(file.path()).unwrap());
        if fs::read(&path).ok().as_ref() != Some(&generated) {
            let update = env::var_os("UPDATE_GENERATED").is_some();
            assert!(update, "{} is out of date: run `make protos`", path.display());
            fs::write(path, generated).unwrap();
        }
        compared += 1;
    }
    assert_eq!(fs::read_dir(committed).unwrap().count(), compared);
}
