//! Tests of saving and unpacking the files of settings.

use coracle_api_meta::{Value, yaml};

use super::*;

fn document(path: &Path) -> Result<Value> {
    Ok(yaml::first(&std::fs::read_to_string(path)?)?.value)
}

fn path(value: &Value) -> &Path {
    Path::new(value.as_str().unwrap_or_default())
}

#[test]
fn copies_name_each_other_and_need_no_original() -> Result<()> {
    let old = tempfile::tempdir()?;
    for (name, text) in [
        ("main", "{kind: AdmissionConfiguration, plugins: [{path: sub/images}, {staticManifestsDir: policies}]}"),
        ("sub/images", "imagePolicy: {KubeConfigFile: kubeconfig, path: /livez}"),
        ("kubeconfig", "user: {client-key: key, tokenFile: gone, kubeConfigFile: main}"),
        ("key", "private"),
        ("policies/a.yaml", "caBundle: YQ=="),
    ] {
        SavedStart::write_new(&old.path().join(name), text.as_bytes())?;
    }
    let inputs = [("./main".to_owned(), old.path().join("main"))].into();
    let start = capture::capture(&RunningFlags { inputs, ..RunningFlags::default() });
    assert!(matches!(&start.missing[..], [only] if only.contains("/gone: ")), "{:?}", start.missing);
    drop(old);

    let new = tempfile::tempdir()?;
    start.unpack(new.path())?;
    let main = document(&start.copy_of("./main", new.path()).context("a copy")?)?;
    let images = document(path(&main["plugins"][0]["path"]))?;
    let kubeconfig = document(path(&images["imagePolicy"]["KubeConfigFile"]))?;
    assert_eq!(document(path(&kubeconfig["user"]["client-key"]))?, "private");
    assert!(path(&main["plugins"][1]["staticManifestsDir"]).join("a.yaml").is_file());
    Ok(())
}

#[test]
fn version_1_unpacks_and_overwrites_nothing() -> Result<()> {
    const FIXTURE: &str = r#"{"version":1,"command":"up","settings":{"token-auth-file":["tokens"]},
        "copies":{"tokens":"1/tokens"},"files":{"1/tokens":{"content":"YQ==","copies":{}}},"dirs":[],"missing":[]}"#;
    let dir = tempfile::tempdir()?;
    let unpack = |text: &str| coracle_json::from_str::<SavedStart>(text)?.unpack(dir.path());
    unpack(FIXTURE)?;
    unpack(FIXTURE)?;

    for (from, to, expected) in
        [("YQ==", "Yg==", "overwrites nothing"), ("1/tokens", "1/../tokens", "a file named"), (":1,", ":2,", "newer")]
    {
        let error = unpack(&FIXTURE.replace(from, to)).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
    assert_eq!(std::fs::read_to_string(dir.path().join("1/tokens"))?, "a");
    Ok(())
}

#[test]
fn an_extenders_files_are_saved_and_a_withheld_file_in_a_directory_is_not() -> Result<()> {
    let old = tempfile::tempdir()?;
    for (name, text) in
        [("scheduler", "extenders: [{tlsConfig: {caFile: ca}}]"), ("ca", ""), ("etc/a", ""), ("etc/key", "")]
    {
        SavedStart::write_new(&old.path().join(name), text.as_bytes())?;
    }
    let inputs = ["etc", "scheduler"].map(|name| (name.to_owned(), old.path().join(name))).into();
    let withheld = vec![old.path().join("etc/key")];

    let start = capture::capture(&RunningFlags { inputs, withheld, ..RunningFlags::default() });
    assert_eq!(Vec::from_iter(start.files.into_keys()), ["1/etc/a", "2/scheduler", "3/ca"]);
    Ok(())
}
