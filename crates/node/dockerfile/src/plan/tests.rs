use super::*;

fn plan_all(text: &str, given: &[(&str, &str)]) -> Result<(ImageConfig, Vec<Step>)> {
    let given = given.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let (mut image, mut scope, mut args) = (ImageConfig::default(), Scope::default(), BuildArgs::new(given, "arm64"));
    image.config.cmd = vec!["inherited".into()];
    let steps = parse("f", text)?.iter().map(|it| scope.plan(it, &mut image, &mut args)).collect::<Result<_>>()?;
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
        EXPOSE $PORT 53-54/UDP
        VOLUME ["/data"]
        USER app:app
        STOPSIGNAL SIGQUIT
        SHELL ["/bin/bash", "-c"]
        ENTRYPOINT exec app $A
        HEALTHCHECK --interval=1m30s --retries=2 CMD ["check"]
        ONBUILD copy . /src"#;
    let (image, _) = plan_all(text, &[("PORT", "8080")]).unwrap();
    let expected = coracle_json::json!({
        "User": "app:app", "Env": ["A=1 and more", "B=two words ", "ARCH=arm64"], "Cmd": [],
        "Entrypoint": ["/bin/bash", "-c", "exec app $A"], "WorkingDir": "/srv/app", "StopSignal": "SIGQUIT",
        "Labels": {"a b": "c"}, "Volumes": {"/data": {}}, "ExposedPorts": {"53/udp": {}, "54/udp": {}, "8080/tcp": {}},
        "Healthcheck": {"Test": ["CMD", "check"], "Interval": 90_000_000_000_i64, "Retries": 2},
        "Shell": ["/bin/bash", "-c"], "OnBuild": ["copy . /src"],
    });
    assert_eq!(image.config, coracle_json::from_value(expected).unwrap());
    assert_eq!(plan_all("CMD [\"own\"]\nENTRYPOINT [\"app\"]", &[]).unwrap().0.config.cmd, ["own"]);
}

#[test]
fn run_gets_arguments_but_the_environment_wins() {
    let (image, steps) = plan_all("ARG A=arg B=arg\nENV B=env\nRUN cat <<EOF >f\n$A\nEOF", &[]).unwrap();
    let Some(Step::Run(run)) = steps.last() else { panic!("{steps:?}") };
    assert_eq!(run.arguments, ["/bin/sh", "-c", "cat <<EOF >f\n$A\nEOF"]);
    assert_eq!([&run.environment["A"], &run.environment["B"]], ["arg", "env"]);
    assert_eq!(image.config.env, ["B=env"]);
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
        ("COPY --chmod=u+x a b", "octal"),
        ("COPY http://files.example/a b", "use ADD"),
        ("ADD https://git.example/a.git b", "Git repositories are not supported"),
        ("RUN --mount=type=ssh a", "the type ssh is not supported"),
        ("RUN --mount=type=cache,target=/a,from=b c", "the option from is not supported"),
        ("RUN --mount=type=cache a", "needs a target"),
    ] {
        let error = plan_all(text, &[]).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
    assert!(apply_changes(&mut ImageConfig::default(), &["RUN a".into()]).is_err());
}
