package cli

import (
	"strings"
	"testing"
)

func TestANameOrKeyStandsForAJob(t *testing.T) {
	c := newWorld(t, map[string]string{"a.txt": "a\n"}).cluster() // without a worker, jobs stay live
	submit := func(args ...string) string { return c.submit(append(args, "--command", "cat", "a.txt")...) }
	older, newer := submit("--name", "slow"), submit("--name", "slow")
	keyed := submit("--name", "slower", "--key", "daily-1") // the key has the form of an ID

	c.shows(c.ask("get", "slow"), 0, newer)
	c.want(c.ask("cancel", "slow"), 2, "", "2 live jobs", older, newer)
	c.output(c.ask("cancel", newer))
	c.want(c.ask("cancel", "slow"), 0, older+" cancelled\n")
	c.want(c.ask("wait", "slow"), 1, "", "cancelled")
	c.want(c.ask("delete", "slow"), 0, newer+" removed\n", "the newest of the 2 jobs")
	c.want(c.ask("cancel", "daily-1"), 0, keyed+" cancelled\n")
	fromElsewhere := c.client("submit", "--command", "cat", "a.txt") // it leaves no receipt on this machine
	fromElsewhere.Env = append(fromElsewhere.Env, "XDG_STATE_HOME="+t.TempDir())
	id := strings.TrimSpace(c.output(c.finish(fromElsewhere)))
	submit("--name", id)
	c.want(c.ask("cancel", id), 0, id+" cancelled\n")
	c.want(c.ask("get", "slo"), 1, "", "there is no job slo")
	c.want(c.ask("update", "slo", "--command", "cat", "a.txt"), 1, "", "there is no job slo")
	c.want(c.ask("describe", "slow"), 1, "", "millrace get")

	c.output(c.ask("run", "--name", "slow", "--command", "echo", ":::", "here"))
	c.shows(c.ask("get", "--explain", "slow"), 0, "echo")
	c.shows(c.ask("get", "slow", "--server", c.coordinator.facts["listen"]), 0, older)

	c.env = []string{"XDG_STATE_HOME=" + t.TempDir()} // as on another machine
	annas := submit("--name", "hers", "--user", "anna")
	c.env = nil
	c.want(c.ask("cancel", "hers"), 1, "", "you have no job", annas)
}
