//go:build unix

package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// loginSnippet returns the code in the given language from the API guide's section on TLS.
func loginSnippet(t *testing.T, language string) string {
	t.Helper()
	guide := string(must.Get(os.ReadFile("../../../docs/guides/api.md")))
	_, section, _ := strings.Cut(guide, "## Connect to a cluster with TLS\n")
	_, rest, _ := strings.Cut(section, "```"+language+"\n")
	code, _, found := strings.Cut(rest, "```")
	if !found {
		t.Fatalf("the API guide's section on TLS has no %s block", language)
	}
	return code
}

func TestClient_UsesLoginAndFailsOnPartialResult(t *testing.T) {
	needPython(t, "grpc, google.protobuf")
	grpcurlPath, err := grpcurl()
	if err != nil {
		t.Skipf("SKIPPED: no grpcurl: %v", err)
	}
	w := newParallelEnv(t, map[string]string{"good.txt": "one two\n", "bad.txt": "three\n"})

	// The clients are the guide's, except that their command fails on bad.txt.
	const command = "grep one {}"
	adapt := strings.NewReplacer(
		"wc -w", command,
		"client, err := api.Dial(server)\n", loginSnippet(t, "go"),
		"/data/books/*.txt", `'"$1"'`,
		"grpcurl ", `"$GRPCURL" `,
	).Replace
	w.write("main.go", adapt(string(must.Get(os.ReadFile("../../../examples/submit/main.go")))))
	if out, err := exec.Command("go", "build", "-o", w.path("submit"), w.path("main.go")).CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
	clients := []struct {
		args []string
		want string
	}{
		{[]string{w.path("submit"), "unused-address"}, "one two\nwords: 1 batches\n"},
		{[]string{"python3", "-c", string(must.Get(os.ReadFile("../../../examples/python/submit_tls.py"))), command}, "one two\n"},
		{[]string{"bash", "-c", adapt(loginSnippet(t, "sh")), "bash"}, "one two\n"},
	}

	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		t.Fatalf("certs: %+v", got)
	}
	c := w.newCluster(0, "--pki", "pki")
	c.hideStore()
	c.startWorker("w1", memberTLSFlags("worker")...)
	token := c.run("admin", "token", "create", "--pki", "pki", "--role", "client", "--name", "anna")
	if got := w.run("login", strings.TrimSpace(token.stdout)); got.status != 0 {
		t.Fatalf("token: %s\nlogin: %+v", token.stderr, got)
	}
	c.awaitWorkerReady("w1")

	w.extraEnv = append(w.extraEnv, "GRPCURL="+grpcurlPath, "PYTHONPATH="+must.Get(filepath.Abs("../../../python/src")))
	for _, client := range clients {
		w.binary = client.args[0]
		t.Log("running", w.binary)
		w.wantSuccess(w.run(append(client.args[1:], w.path("good.txt"))...), client.want)

		got := w.run(append(client.args[1:], w.path("*.txt"))...)
		if got.status == 0 || got.stdout != "" || !strings.Contains(got.stderr, "allow_partial") {
			t.Errorf("got %+v, want no output and an error that names allow_partial", got)
		}
	}
}
