package redact

import (
	"cmp"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestRedact_HidesPasswordsInCommonSyntaxes(t *testing.T) {
	for _, text := range []string{ // each § stands for a password
		"psql postgres://anna:§@db/x", "redis://:§@host", "PGPASSWORD=§ psql", "mysql --password § db", "tool --api-key=§",
		"curl 'https://h/x?a=1&access_token=§&b=2'", "https://h/x?sig=§", "curl -u anna:§ https://h",
		`curl -H "Authorization: Bearer §" {}`, `curl -H 'X-Api-Key: §'`,
		`curl -H "PRIVATE-TOKEN: §" -H 'api-key: §' -b 'id=§' 'https://h/?key=§'`, "mysql -u anna -p§ db", "sshpass -p § ssh -p 22 h",
		"mysql -p -P3306 db | cp -pr a b", "sort --key=2", `KEY = "customer_identifier"`, "WHERE key = 'a1b2c3d4e5f6a7b8c9'", "cookie: chocolate",
		"sk-learn-is-a-fine-library", "hf_hub_download_with_retries()", "KEY=logs/2024-01-01/part-00001.csv", "the bearer responsibilities",
		"https://host:8080/a@b", "SELECT token, count(*) FROM input WHERE a.token = b.token", "tool --token $TOKEN --max-tokens=5",
		"unexpected token: x", "password authentication failed - again",
	} {
		want := strings.ReplaceAll(text, "§", Placeholder)
		for _, given := range []string{strings.ReplaceAll(text, "§", "hun/ter2"), want} {
			if got := Secrets(nil).Redact(given); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
	}
}

func TestRedact_HidesAPIKeysAndTokens(t *testing.T) {
	const key = "ZZ1a2b3c4d5e6f7g8hZZ"
	for _, text := range []string{
		`KEY = "sk-ZZ"`, `MAPS_KEY: str = "§"`, `os.environ["HF_TOKEN"] = "ZZ"`, `Client("sk-proj-§")`, "ghp_§", "AKIA§", "wrong key sk-ZZ1a2b3c4d…",
		`curl -H "Cookie: a=ZZ; b=ZZ"`, `{'Set-Cookie': 'a=ZZ'}`, "Authorization: §", `auth = "Bearer §"`, "X-Auth-Key: §", "token: §",
		`mysqldump -p'ZZ ZZ'`, `run(["mysql", "-pZZ"])`, "eyJ§.eyJ§.§", "-----BEGIN RSA PRIVATE KEY-----\n§\n§\n-----END",
	} {
		got := Secrets(nil).Redact(strings.ReplaceAll(text, "§", key))
		if strings.Contains(got, "ZZ") || Secrets(nil).Redact(got) != got {
			t.Errorf("%s became %s", text, got)
		}
	}
}

func TestSecretsFromEnv(t *testing.T) {
	for want, entries := range [][]string{
		{"PWD=/no/where", "SORT_KEY=customer_id", "MAX_TOKENS=1000000", "TOKEN_FILE=token.txt", "MY_CREDENTIALS=" + t.TempDir(), "USE_TOKEN=true", "AUTHOR=anna1984"},
		{"OPENAI_API_KEY=abcdef", "PGPASSWORD=abcdef", "DB_PASS=abcdef", "hf_token_2=abcdef", "MAPS_KEY=a1b2c3d4", "AWS_SECRET_ACCESS_KEY=/abc/def"},
	} {
		for _, entry := range entries {
			if got := SecretsFromEnv([]string{entry}); len(got) != want {
				t.Errorf("%s: got %q", entry, got)
			}
		}
	}
}

func TestMessage_RedactsSecretsInCopy(t *testing.T) {
	python := &pb.Stage{PythonOptions: &pb.PythonOptions{
		Env: map[string]string{"A": "ZZ", "B": "longer-ZZ", "C": "longer"}, Args: map[string]string{"db_password": "ZZ"},
		Module: "API_KEY = 'a ZZ'\nlogin({\"password\": \"ZZ\"})",
	}}
	spec := &pb.JobSpec{
		Stages: []*pb.Stage{{Processor: &pb.Stage_Repeat{Repeat: &pb.Repeat{Stages: []*pb.Stage{python}}}}},
		Sink:   &pb.Sink{Webhook: &pb.Webhook{Url: "https://chat/services/ZZ"}},
	}
	for _, m := range []proto.Message{spec, &pb.Failure{Message: "bad key longer-ZZ"}, &workpb.CommandStep{Argv: []string{"x", "--token", "ZZ"}}} {
		before, masked := proto.Clone(m), Message(JobSecrets(spec), m)
		if encoded, err := proto.Marshal(masked); err != nil || strings.Contains(string(encoded), "ZZ") || !proto.Equal(m, before) {
			t.Errorf("%v became %v, %v", m, masked, err)
		}
	}
	if got := Message(nil, (*workpb.Plan)(nil)); got != nil {
		t.Errorf("nil became %v", got)
	}
}

func TestRedactAndTruncate_LeavesNoPartialSecret(t *testing.T) {
	for limit := 3; limit < 50; limit++ {
		got, _ := Secrets{"ZZZZZZZ"}.RedactAndTruncate("ä ZZZZZZZ https://anna:ZZZ@host "+strings.Repeat("ä", 500), limit)
		if len(got) > limit || strings.Contains(got, "Z") {
			t.Errorf("limit %d: got %q", limit, got)
		}
	}
}

func TestRedact_HidesTruncatedAndEscapedSecrets(t *testing.T) {
	env := map[string]string{"LONG": "ZZ-0123456789-abcdefghij-ZZ", "LINES": "first-ZZ\nsecond-ZZ\n", "ODD": `ZZ"a\bc`}
	secrets := JobSecrets(&pb.JobSpec{Stages: []*pb.Stage{{CommandOptions: &pb.CommandOptions{Env: env}}}})
	for _, text := range []string{
		"key ZZ-0123456789… (twice)", "key ZZ-0123456789", "…abcdefghij-ZZ is wrong", "status 3: second-ZZ", `"ZZ\"a\\bc"`, `'ZZ"a\\bc'`,
		`"tool --password \"ZZ\"" exited`, "tool --password 'ZZ…", "psql postgres://anna:ZZ…", "SECRET_KEY=ZZ MYSQL_PWD=ZZ tool",
	} {
		if got := secrets.Redact(text); strings.Contains(got, "ZZ") {
			t.Errorf("%s became %s", text, got)
		}
	}
}

func TestMessageExcerpt_FitsSizeLimit(t *testing.T) {
	for _, files := range []int{1, 100_000} {
		for _, size := range []int{200, 700, 20_000} {
			source := &pb.Source{Files: slices.Repeat([]string{strings.Repeat("ä", min(files, 1_000))}, files)}
			got, shortened := MessageExcerpt(nil, source, size)
			if proto.Size(got) > size || cmp.Or(got.Files...) == "" || shortened != (files > 1) {
				t.Errorf("%d files in %d bytes: got %d bytes, shortened: %v", files, size, proto.Size(got), shortened)
			}
		}
	}
}

func TestJobSecrets_IncludeCredentialsInRequirements(t *testing.T) {
	const text = "-i https://ann:hunter2@host/simple\nx @ git+https://0123abcd@host/x@release\n"
	spec := &pb.JobSpec{Stages: []*pb.Stage{{PythonOptions: &pb.PythonOptions{Requirements: text}}}}
	if got := JobSecrets(spec).Redact(text); got != "-i https://ann:(hidden)@host/simple\nx @ git+https://(hidden)@host/x@release\n" {
		t.Errorf("got %q", got)
	}
}
