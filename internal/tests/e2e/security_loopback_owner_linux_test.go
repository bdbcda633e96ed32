package e2e

import (
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"testing"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

func TestSecurity_ClientRefusesOtherUsersLoopbackPort(t *testing.T) {
	setpriv, err := exec.LookPath("setpriv")
	if err != nil || os.Geteuid() != 0 {
		t.Skip("SKIPPED: this test needs root and setpriv")
	}
	c := newQuickEnv(t).newCluster(0, "--insecure")

	// The other user needs a home folder and a binary that it can reach.
	home := must.Get(os.MkdirTemp("/tmp", "millrace-other-"))
	t.Cleanup(func() { os.RemoveAll(home) })
	must.OK(t, os.Chown(home, unprivilegedUser, unprivilegedUser))
	binary := filepath.Join(home, "program")
	must.OK(t, exec.Command("install", "-m", "755", millraceBinary, binary).Run())
	user := strconv.Itoa(unprivilegedUser)
	asOther := func(args ...string) []string {
		return append([]string{
			"--reuid", user, "--regid", user, "--clear-groups", "env", "-C", home,
			"HOME=" + home, "TMPDIR=" + home, "XDG_STATE_HOME=" + home, "XDG_CONFIG_HOME=" + home, "XDG_CACHE_HOME=" + home, binary,
		}, args...)
	}
	other := c.spawnAndAwaitStartup(setpriv, asOther("coordinator", "--listen", "127.0.0.1:0", "--gossip", "127.0.0.1:0", "--insecure", "--store", "store")...)
	server := other.startupFields["listen"]
	hasSecret := func() bool {
		return exec.Command("grep", "-rq", "made-up-secret", filepath.Join(home, "store")).Run() == nil
	}

	submit := func(flags ...string) runResult {
		cmd := c.command(append(append([]string{"submit", "-q", "--env", "API_KEY=made-up-secret"}, flags...), "--command", "echo {}", ":::", "a")...)
		cmd.Env = append(cmd.Env, "MILLRACE_SERVER="+server)
		return c.runCommand(cmd)
	}
	c.wantFailure(submit(), server+" belongs to another user", "--insecure")
	if hasSecret() {
		t.Error("the secret has reached the other user")
	}
	if got := submit("--insecure"); got.status != 0 || !hasSecret() {
		t.Errorf("with --insecure: %+v", got)
	}

	for wantsError, options := range map[bool][]api.DialOption{true: nil, false: {api.WithInsecure()}} {
		client := must.Get(api.Dial(server, options...))
		defer client.Close()
		if _, err := pb.NewJobServiceClient(client.Conn()).ListJobs(t.Context(), &pb.ListJobsRequest{}); (err != nil) != wantsError {
			t.Errorf("a Go client with %d options: %v", len(options), err)
		}
	}

	// The other user's client accepts its own coordinator, and root's.
	for _, address := range []string{server, c.serverAddress()} {
		cmd := c.command()
		cmd.Path, cmd.Args = setpriv, append([]string{setpriv}, asOther("workers", "--server", address)...)
		if got := c.runCommand(cmd); got.status != 0 {
			t.Errorf("the client of the other user at %s: %+v", address, got)
		}
	}
}
