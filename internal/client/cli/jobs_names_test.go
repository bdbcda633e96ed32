package cli

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestJobLocator_ResolvesNameOrKey(t *testing.T) {
	c := newWorkspace(t, map[string]string{"a.txt": "a\n"}).startCluster() // without a worker, jobs stay live
	submit := func(args ...string) string { return c.submit(append(args, "--command", "cat", "a.txt")...) }
	older, newer := submit("--name", "slow"), submit("--name", "slow")
	keyed := submit("--name", "slower", "--key", "daily-1") // the key has the form of an ID

	c.wantStdoutContains(c.runClient("get", "slow"), 0, newer)
	c.want(c.runClient("cancel", "slow"), 2, "", "2 live jobs", older, newer)
	c.mustStdout(c.runClient("cancel", newer))
	c.want(c.runClient("cancel", "slow"), 0, older+" cancelled\n")
	c.want(c.runClient("wait", "slow"), 1, "", "cancelled")
	c.want(c.runClient("delete", "slow"), 0, newer+" removed\n", "the newest of the 2 jobs")
	c.want(c.runClient("cancel", "daily-1"), 0, keyed+" cancelled\n")
	fromElsewhere := c.clientCommand("submit", "--command", "cat", "a.txt") // it leaves no submission record on this machine
	fromElsewhere.Env = append(fromElsewhere.Env, "XDG_STATE_HOME="+t.TempDir())
	id := strings.TrimSpace(c.mustStdout(c.runToExit(fromElsewhere)))
	submit("--name", id)
	c.want(c.runClient("cancel", id), 0, id+" cancelled\n")
	c.want(c.runClient("get", "slo"), 1, "", "there is no job slo")
	c.want(c.runClient("update", "slo", "--command", "cat", "a.txt"), 1, "", "there is no job slo")
	c.want(c.runClient("describe", "slow"), 1, "", "millrace get")

	c.mustStdout(c.runClient("run", "--name", "slow", "--command", "echo", ":::", "here"))
	c.wantStdoutContains(c.runClient("get", "--explain", "slow"), 0, "echo")
	c.wantStdoutContains(c.runClient("get", "slow", "--server", c.coordinator.startupInfo["listen"]), 0, older)

	c.extraEnv = []string{"XDG_STATE_HOME=" + t.TempDir()} // as on another machine
	annas := submit("--name", "hers", "--user", "anna")
	keyedElsewhere := submit("--key", "invoice/7")
	c.extraEnv = nil
	c.want(c.runClient("cancel", "invoice/7"), 0, keyedElsewhere+" cancelled\n")
	c.want(c.runClient("cancel", "hers"), 1, "", "you have no job", annas)
}

func TestJobLocator_NamesOwnerOfAnotherUsersJob(t *testing.T) {
	for user, want := range map[string]string{"ann": "belongs to ann;", "": "has no owner;"} {
		err := nameNotOwnedError("daily", &pb.Job{Id: "job-7", User: user})
		if !strings.Contains(err.Error(), want) || !strings.HasSuffix(err.Error(), "job-7") {
			t.Errorf("for the user %q, got %q, want %q and the job's ID", user, err, want)
		}
	}
}
