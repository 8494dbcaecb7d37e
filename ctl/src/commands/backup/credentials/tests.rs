use super::*;
use crate::text::quoted;

const BUCKET: Wanted = Wanted {
    url: "s3:https://s3.invalid/vms",
    profile: None,
    region: None,
};
const SERVER: Wanted = Wanted {
    url: "rest:https://nas.invalid",
    ..BUCKET
};

/// `USER SECRET`, or the error.
fn login(text: &str, wanted: Wanted) -> String {
    parse(text, wanted).map_or_else(
        |problem| problem,
        |found| format!("{} {}", found.user, found.secret),
    )
}

/// Up to 12 of the pieces, as the seed selects them.
fn seeded(seed: u16, pieces: &[&str]) -> String {
    let hash = blake3::hash(&seed.to_le_bytes());
    let bytes = hash.as_bytes().iter().take(1 + usize::from(seed) % 12);
    bytes
        .map(|&byte| pieces[usize::from(byte) % pieces.len()])
        .collect()
}

const CHARACTERS: &[&str] = &[
    "a", "B", "é", " ", "#", "=", ":", "\"", "'", "[", "]", ",", ";", "\\", "$", "(", ")", "{", "}", "`", "&",
];

#[test]
fn the_usual_forms_are_read() {
    for text in [
        "[other]\naws_access_key_id = no\n[default]\naws_access_key_id = ID\naws_secret_access_key = s/+=:#\n",
        "[far]\r\ntype = s3\r\naccess_key_id = ID\r\nsecret_access_key = s/+=:#\r\n",
        "# far\nexport AWS_ACCESS_KEY_ID=\"ID\" # ours\nexport AWS_SECRET_ACCESS_KEY='s/+=:#'",
        "AWS_ACCESS_KEY_ID=ID # ours\nAWS_SECRET_ACCESS_KEY=s/+=:#\nAWS_SESSION_TOKEN=\n",
        "export AWS_ACCESS_KEY_ID=ID;\nexport AWS_SECRET_ACCESS_KEY=s/+=:#;\n",
        "AWS_ACCESS_KEY_ID=ID;\nAWS_SECRET_ACCESS_KEY=s/+=:#;\n",
        "export AWS_ACCESS_KEY_ID=ID AWS_SECRET_ACCESS_KEY=s/+=:#",
        "AWS_ACCESS_KEY_ID=ID AWS_SECRET_ACCESS_KEY=s/+=:#",
        "export AWS_ACCESS_KEY_ID=ID \\\n  AWS_SECRET_ACCESS_KEY=s/+=:#\nexport OTHER=$(date)",
        "export AWS_ACCESS_KEY_ID = ID\nexport AWS_SECRET_ACCESS_KEY= s/+=:#",
        "AWS_ACCESS_KEY_ID=ID; export AWS_ACCESS_KEY_ID\nAWS_SECRET_ACCESS_KEY=s/+=:#; export AWS_SECRET_ACCESS_KEY",
        "user: ID\npassword: s/+=:#\n",
        "user = ID #ours\npassword = s/+=:# # ours",
        "export AWS_ACCESS_KEY_ID=ID #ours\nexport AWS_SECRET_ACCESS_KEY=s/+=:# #ours",
        "kind: Secret\nstringData:\n  AWS_ACCESS_KEY_ID: ID\n  AWS_SECRET_ACCESS_KEY: s/+=:#\n",
        "AWSAccessKeyId=ID\r\nAWSSecretKey=s/+=:#",
        "Access key ID,Secret access key\r\nID,s/+=:#\r\n",
        "\"Access key ID\", \"Secret access key\"\r\n\"ID\", \"s/+=:#\"\r\n",
        "User Name,Password,Access Key Id,Secret Access Key\nada,no,ID,s/+=:#",
        "sep=;\nOur keys;\nAccess key ID;Secret access key\n;\nID;s/+=:#\n;\n",
        "Secret access key\tAccess key ID\ns/+=:#\tID",
    ] {
        assert_eq!(login(text, BUCKET), "ID s/+=:#", "{text}");
    }
}

#[test]
fn a_server_never_gets_the_login_of_another_kind() {
    let rest = "RESTIC_REST_USERNAME=ada\nRESTIC_REST_PASSWORD=rest\nRESTIC_PASSWORD=no\n";
    let s3 = "AWS_ACCESS_KEY_ID=ID\nAWS_SECRET_ACCESS_KEY=s3\n";
    assert_eq!(login(&format!("{rest}{s3}"), BUCKET), "ID s3");
    assert_eq!(
        login(&format!("{rest}{s3}AWS_SESSION_TOKEN=t"), SERVER),
        "ada rest"
    );
    assert!(login(rest, BUCKET).contains("only the login of a REST server"));
    assert!(login(&format!("{s3}user=ada"), SERVER).contains("has no secret"));
    for text in [s3, "Username,Password,Access key ID,Secret access key\na,b,c,d"] {
        assert!(login(text, SERVER).contains("only an S3 access key"), "{text}");
    }
}

#[test]
fn values_outside_of_scripts_are_literal() {
    for secret in [
        "pa$$word",
        "it's",
        "'tis",
        "two words",
        r"a\b",
        "a;b",
        "end;",
        "a`b",
        "a#b",
        "$ecret",
    ] {
        for name in ["password=", "password = ", "password: ", "RESTIC_REST_PASSWORD="] {
            for quote in ["", "\""] {
                let text = format!("user=a\n{name}{quote}{secret}{quote}");
                assert_eq!(login(&text, SERVER), format!("a {secret}"), "{text}");
            }
        }
    }
}

#[test]
fn one_of_several_profiles_must_be_chosen() {
    let text = "[a]\nuser=a\npassword=a\n[profile b]\nuser=b\npassword=b\n";
    let of = |profile| login(text, Wanted { profile, ..BUCKET });
    assert!(of(None).contains("several profiles"));
    assert!(of(Some("c")).contains("lacks the profile"));
    assert_eq!(of(Some("b")), "b b");
}

#[test]
fn the_region_is_trimmed_and_can_be_replaced() {
    for (text, region) in [
        ("Access key ID, Secret access key, Region\na, b, eu-1", None),
        ("user=a\npassword=b\nregion=' eu-1'", None),
        ("user=a\npassword=b\nAWS_REGION=${REGION}", Some(" eu-1")),
    ] {
        let found = parse(text, Wanted { region, ..BUCKET }).unwrap();
        assert_eq!(found.region.as_deref(), Some("eu-1"), "{text}");
    }
}

#[test]
fn an_error_names_the_cause_but_no_value() {
    for (text, words) in [
        ("", "names no access key"),
        ("ID\nhush\n", "names no access key"),
        ("user=hush\npassword=\n", "has no secret"),
        ("user=a\npassword=b\naws_session_token=hush", "session token"),
        ("export AWS_ACCESS_KEY_ID=$(cat hush)", "commands are not run"),
        ("AWS_ACCESS_KEY_ID=`cat hush`", "commands are not run"),
        ("export AWS_ACCESS_KEY_ID=\"${ID:-hush}\"", "not expanded"),
        ("export AWS_ACCESS_KEY_ID=$hush", "not expanded"),
        ("AWS_ACCESS_KEY_ID=\"$ID\"", "not expanded"),
        ("user: ${hush}", "not expanded"),
        ("export AWS_ACCESS_KEY_ID='hush", "ambiguous"),
        ("export AWS_ACCESS_KEY_ID=hush hush", "ambiguous"),
        (r"AWS_ACCESS_KEY_ID=hush\$", "ambiguous"),
        ("user: 'hush''s'", "ambiguous"),
        ("user=a\npassword = hush #hush", "single quotes"),
        ("user=a\nPASSWORD=hush #", "single quotes"),
        ("export USER=a\nexport PASSWORD=hush #hush", "single quotes"),
        ("data:\n  AWS_ACCESS_KEY_ID: hush\nkind: Secret", "base64"),
        (
            "Access key ID,Secret access key\na,hush\nb,hush",
            "exactly one row",
        ),
        ("Access key ID,Secret access key\na,hush,hush", "more cells"),
        ("{\"accessKey\": \"hush\"}", "JSON"),
        ("$env:AWS_ACCESS_KEY_ID = \"hush\"", "PowerShell"),
        ("[Service]\nEnvironment=\"AWS_ACCESS_KEY_ID=hush\"", "systemd"),
        (
            "RESTIC_REPOSITORY=rest:http://ada:hush@nas.invalid",
            "inside a URL",
        ),
        ("export B2_ACCOUNT_ID=hush", "B2"),
        ("access_key = hush", "s3cmd"),
        ("ada:hush\n", "USER:PASSWORD"),
    ] {
        let problem = parse(text, BUCKET).err().unwrap();
        assert!(
            problem.contains(words) && !problem.contains("hush"),
            "{text}: {problem}"
        );
    }
}

#[test]
fn any_quoted_secret_is_read_unchanged() {
    for seed in 0..2000 {
        let secret = seeded(seed, CHARACTERS);
        let escaped = |special: &str| -> String {
            let escape = |c: char| special.contains(c).then_some('\\').into_iter().chain([c]);
            secret.chars().flat_map(escape).collect()
        };
        let (single, double) = (quoted(&secret), escaped("$`\"\\"));
        for line in [
            format!("password={single}"),
            format!("PASSWORD={single} # ours"),
            format!("PASSWORD=\"{double}\""),
            format!("export A=b PASSWORD={single};"),
            format!("export PASSWORD=\"{double}\" A=b"),
            format!("export PASSWORD={};", escaped(&CHARACTERS.concat())),
        ] {
            let text = format!("user=a\n{line}\n{secret}");
            assert_eq!(login(&text, SERVER), format!("a {secret}"), "seed {seed}: {line}");
        }
        let table = format!(
            "Access key ID,Secret access key\na,\"<{}>\"",
            secret.replace('"', "\"\"")
        );
        assert_eq!(login(&table, BUCKET), format!("a <{secret}>"), "seed {seed}");
    }
}

#[test]
fn unrelated_lines_never_change_the_login() {
    for seed in 0..2000 {
        let noise = seeded(seed, CHARACTERS);
        let text = format!("export A={noise}\nUSER=a\nB={noise}\nPASSWORD=b\nc: {noise}");
        assert_eq!(login(&text, SERVER), "a b", "seed {seed}");
    }
}

/// The values that a notification target gets, or the error.
fn target_login(text: &str) -> String {
    parse_login(text, None).map_or_else(
        |problem| problem,
        |found| {
            let values = [found.username, found.password, found.token];
            values.map(Option::unwrap_or_default).join("|")
        },
    )
}

#[test]
fn target_takes_a_login_or_a_token() {
    for (text, expected) in [
        (
            "username=ada@example.com\npassword=a b=c",
            "ada@example.com|a b=c|",
        ),
        ("export SMTP_USER=ada\nexport SMTP_PASSWORD='$x'\n", "ada|$x|"),
        ("# ntfy\r\ntoken: tk_1\r\n", "||tk_1"),
    ] {
        assert_eq!(target_login(text), expected);
    }
}

#[test]
fn unusable_file_for_a_target_is_described_without_its_content() {
    for (text, problem) in [
        ("hush", "names no user or token"),
        ("ada:hush", "has the form USER:PASSWORD"),
        ("username=hush", "has no password"),
        ("password=hush", "names no user"),
        (
            "username=ada\npassword=hush\ntoken=hush",
            "has both a login and a token",
        ),
    ] {
        let error = target_login(text);
        assert!(error.starts_with(problem) && !error.contains("hush"), "{error}");
    }
}
