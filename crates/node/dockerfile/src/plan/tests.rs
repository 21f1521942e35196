use super::*;

fn arm64() -> Platform {
    Platform::parse("linux/arm64").unwrap()
}

fn plan_all(text: &str, given: &[(&str, &str)]) -> Result<(ImageConfig, Vec<Step>)> {
    let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let mut image = ImageConfig::default();
    let mut scope = Scope::default();
    let args = BuildArgs::new(given, &arm64(), "default");
    image.config.cmd = vec!["inherited".into()];
    let steps = parse("f", text)?.iter().map(|it| scope.plan(it, &mut image, &args)).collect::<Result<_>>()?;
    Ok((image, steps))
}

#[test]
fn instructions_change_the_configuration() {
    let text = r#"ARG PORT=80 TARGETARCH UNSET
        ENV A=1 B="two words $A" ARCH=$TARGETARCH
        ENV A $A and ${UNSET:-more}
        LABEL "a b"=c
        WORKDIR /srv/x
        WORKDIR ../app
        EXPOSE [::1]:1:$PORT 153-154:53-54/UDP
        VOLUME ["/data"]
        USER app:app
        STOPSIGNAL SIGQUIT
        SHELL ["/bin/bash", "-c"]
        ENTRYPOINT exec app $A
        HEALTHCHECK --interval=1m30s --timeout=.5s --retries=2 CMD ["check"]
        ONBUILD copy . /src"#;
    let (image, _) = plan_all(text, &[("PORT", "8080")]).unwrap();
    let expected = coracle_json::json!({
        "User": "app:app", "Env": ["A=1 and more", "B=two words ", "ARCH=arm64"], "Cmd": [],
        "Entrypoint": ["/bin/bash", "-c", "exec app $A"], "WorkingDir": "/srv/app", "StopSignal": "SIGQUIT",
        "Labels": {"a b": "c"}, "Volumes": {"/data": {}}, "ExposedPorts": {"53/udp": {}, "54/udp": {}, "8080/tcp": {}},
        "Healthcheck": {"Test": ["CMD", "check"], "Interval": 90_000_000_000_i64, "Timeout": 500_000_000, "Retries": 2},
        "Shell": ["/bin/bash", "-c"], "OnBuild": ["copy . /src"],
    });
    assert_eq!(image.config, coracle_json::from_value(expected).unwrap());
    assert_eq!(plan_all("CMD [\"own\"]\nENTRYPOINT [\"app\"]", &[]).unwrap().0.config.cmd, ["own"]);
}

#[test]
fn run_gets_the_later_of_an_argument_and_a_variable() {
    let (image, steps) = plan_all("ENV A=env\nARG A=arg B=arg\nENV B=env\nRUN cat <<EOF >f\n$A\nEOF", &[]).unwrap();
    let Some(Step::Run(run)) = steps.last() else { panic!("{steps:?}") };
    assert_eq!(run.arguments, ["/bin/sh", "-c", "cat <<EOF >f\n$A\nEOF"]);
    assert_eq!([&run.environment["A"], &run.environment["B"]], ["arg", "env"]);
    assert_eq!(image.config.env, ["A=env", "B=env"]);
}

#[test]
fn rejects_invalid_and_unsupported_arguments() {
    for (text, expected) in [
        ("ENV A=b c", "no = in \"c\""),
        ("ENV A", "has no value"),
        ("EXPOSE 99999", "invalid port"),
        ("SHELL /bin/bash", "JSON array"),
        ("STOPSIGNAL SIGNOPE", "invalid signal"),
        ("HEALTHCHECK --timeout=soon CMD a", "not a duration"),
        ("COPY a", "a source and a destination"),
        ("EXPOSE host:80", "invalid port"),
        ("COPY --chmod=999 a b", "octal"),
        ("COPY --parents=maybe a b", "neither true nor false"),
        ("COPY http://files.example/a b", "use ADD"),
        ("COPY git@git.example:a b", "use ADD"),
        ("RUN --mount=type=volume a", "unknown type volume"),
        ("RUN --mount=target=/a,uid=1 c", "the option uid is not supported"),
        ("RUN --device=vendor.example/gpu=all,required a", "no CDI devices"),
        ("RUN --mount=type=cache a", "needs a target"),
    ] {
        let error = plan_all(text, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(apply_changes(&mut ImageConfig::default(), &["RUN a".into()]).is_err());
}

fn last_step(text: &str) -> Step {
    plan_all(text, &[]).unwrap().1.pop().unwrap()
}

#[test]
fn the_destination_of_a_copy_is_cleaned_but_stays_a_directory() {
    for (written, destination, into_dir) in [
        ("b", "srv/b", false),
        ("b/", "srv/b", true),
        (".", "srv", true),
        ("b/..", "srv", true),
        ("/b.", "b.", false),
        ("../../../etc", "etc", false),
    ] {
        let Step::Copy(step) = last_step(&format!("WORKDIR /srv\nCOPY a {written}")) else { panic!("{written}") };
        assert_eq!((step.destination, step.into_dir), (destination.into(), into_dir), "{written}");
    }
}

#[test]
fn a_quoted_heredoc_is_copied_without_expansion() {
    let Step::Copy(step) = last_step("ARG A=1\nCOPY <<a <<'b' c /\n$A\na\n$A\nb") else { panic!("not a copy") };
    let heredoc = |name: &str, content: &str| Source::Heredoc { name: name.into(), content: content.into() };
    assert_eq!(step.sources, [heredoc("a", "1\n"), heredoc("b", "$A\n"), Source::Path("c".into())]);
    assert!(!step.extracts);
}

#[test]
fn a_heredoc_runs_as_a_program_only_with_a_shebang() {
    for (text, arguments, mounts) in [
        ("RUN <<E\n#!/bin/awk\nE", vec!["/.heredoc"], 1),
        ("RUN <<E\ntrue\nE", vec!["/bin/sh", "-c", "true\n"], 0),
        ("RUN cat <<E\n#!/bin/awk\nE", vec!["/bin/sh", "-c", "cat <<E\n#!/bin/awk\nE"], 0),
    ] {
        let Step::Run(step) = last_step(text) else { panic!("{text}") };
        assert_eq!(step.arguments, arguments);
        assert_eq!(step.mounts.len(), mounts, "{text}");
    }
}

#[test]
fn each_type_of_mount_has_its_own_defaults() {
    let mode = |mode| Permissions { uid: 0, gid: 0, mode };
    let bind = || MountKind::Bind { from: None, source: String::new() };
    let cache = |id: &str, is_exclusive| MountKind::Cache {
        id: id.into(),
        from: None,
        source: String::new(),
        is_exclusive,
        permissions: mode(0o755),
    };
    let secret = |id: &str, variable: Option<&str>| MountKind::Secret {
        id: id.into(),
        variable: variable.map(Into::into),
        is_required: false,
        permissions: mode(0o400),
    };
    let ssh = MountKind::Ssh { id: "default".into(), is_required: true, permissions: mode(0o600) };
    for (options, kind, target, read_only) in [
        ("target=src", bind(), Some("/srv/src"), true),
        ("dst=/a,rw", bind(), Some("/a"), false),
        ("type=cache,target=/a/", cache("/a", false), Some("/a"), false),
        ("type=cache,target=/a,id=b,sharing=locked,ro", cache("b", true), Some("/a"), true),
        ("type=secret,id=a/key", secret("a/key", None), Some("/run/secrets/key"), true),
        ("type=secret,target=/a/key", secret("key", None), Some("/a/key"), true),
        ("type=secret,id=key,env=KEY", secret("key", Some("KEY")), None, true),
        ("type=BIND,target=/b,dst=/a,id=unused,ro=0", bind(), Some("/a"), false),
        ("type=ssh,required", ssh, Some("/run/buildkit/ssh_agent.0"), false),
        ("type=tmpfs,target=/a,size=1.5k", MountKind::Tmpfs { size: Some(1536) }, Some("/a"), false),
        ("type=tmpfs,target=/a,size=2MiB", MountKind::Tmpfs { size: Some(2 << 20) }, Some("/a"), false),
    ] {
        let Step::Run(step) = last_step(&format!("WORKDIR /srv\nRUN --mount={options} a")) else { panic!("{options}") };
        assert_eq!(step.mounts, [MountSpec { kind, target: target.map(Into::into), read_only }], "{options}");
    }
    for options in ["target=/a/..", "type=secret", "type=tmpfs,target=/a,size=99999999t", "target=/a,ro=maybe"] {
        assert!(plan_all(&format!("RUN --mount={options} a"), &[]).is_err(), "{options}");
    }
}

#[test]
fn a_global_argument_reaches_only_stages_that_declare_it() {
    let given = ["GIVEN", "TYPO", "https_proxy"].map(|name| (name.to_owned(), "given".to_owned()));
    let mut args = BuildArgs::new(given.into_iter().collect(), &arm64(), "default");
    args.declare_global(&parse("f", "ARG A=global B=global GIVEN=default").unwrap()[0]).unwrap();
    let mut image = ImageConfig::default();
    let mut scope = Scope::default();
    for instruction in parse("f", "ARG A GIVEN\nENV V=$A,$B,$GIVEN").unwrap() {
        scope.plan(&instruction, &mut image, &args).unwrap();
    }
    assert_eq!(image.config.env, ["V=global,,given"]);
    assert_eq!(args.unused(), ["TYPO"]);
}
