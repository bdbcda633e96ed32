package cli

import (
	"encoding/json"
	"regexp"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestStartup_PrintsAddresses(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	w := c.startWorker("w1")
	for name, at := range map[string]string{
		"listen": c.coordinator.startupInfo["listen"], "gossip": c.coordinator.startupInfo["gossip"],
		"a worker's gossip": w.startupInfo["gossip"],
	} {
		if !strings.HasPrefix(at, "127.0.0.1:") || strings.HasSuffix(at, ":0") {
			t.Errorf("%s: %q", name, at)
		}
	}
	if w.startupInfo["name"] != "w1" || len(w.startupInfo) != 2 || len(c.coordinator.startupInfo) != 2 {
		t.Errorf("%v %v", w.startupInfo, c.coordinator.startupInfo)
	}
	plain := c.newCommand("worker", "--join", c.coordinator.startupInfo["gossip"], "--name", "w2")
	got := c.signalOnStderrText(plain, "attached", syscall.SIGTERM)
	lines := strings.Split(got.stdout, "\n")
	if got.exitStatus != 0 || len(lines) != 3 || lines[0] != "name w2" || !strings.HasPrefix(lines[1], "gossip 127.") {
		t.Errorf("%+v", got)
	}
}

func TestStartup_RejectsInvalidSettings(t *testing.T) {
	longtest.SkipCostly(t)
	c := newWorkspace(t, nil).startCluster()
	for _, test := range []struct {
		args   []string
		want   int
		stderr string
	}{
		{[]string{"coordinator", "--listen", c.coordinator.startupInfo["listen"], "--gossip", "127.0.0.1:0"}, 1, "in use"},
		{[]string{"coordinator", "--listen", "nonsense"}, 2, "HOST:PORT"},
		{[]string{"coordinator", "--listen", "127.0.0.1:65535"}, 2, "--gossip"},
		{[]string{"coordinator", "--listen", "0.0.0.0:0"}, 2, "--insecure"},
		{[]string{"coordinator", "--lease", "1ms"}, 2, "at least 100ms"},
		{[]string{"coordinator", "--lease", "1s", "--heartbeat", "5s"}, 2, "a third of --lease 1s"},
		{[]string{"coordinator", "--tls-cert", "none"}, 2, "--tls-key is missing"},
		{[]string{"coordinator", "--quota", "anna=none"}, 2, "anna=none"},
		{[]string{"coordinator", "extra"}, 2, "extra"},
		{[]string{"worker", "--slots", "0"}, 2, "slots"},
		{[]string{"worker", "--join", c.coordinator.startupInfo["gossip"], "--data-root", "nowhere"}, 2, "nowhere"},
		{[]string{"worker", "--slots", "100000"}, 2, "4096"},
		{[]string{"worker", "--name", "a b"}, 2, "a b"},
		{[]string{"worker", "--temp-bytes", "1"}, 2, "at least 1MiB"},
		{[]string{"worker", "--label", "a=1", "--label", "a=2"}, 2, "a is given twice"},
		{[]string{"worker", "--label", strings.Repeat("x", 100) + "=1"}, 2, "63 bytes"},
	} {
		w := c.run("", test.args...)
		if w.exitStatus != test.want || w.stdout != "" || !strings.Contains(w.stderr, test.stderr) {
			t.Errorf("%v: %+v", test.args, w)
		}
	}
}

func TestAdminCoordinators_ListsLeaderAndUnreachable(t *testing.T) {
	c := newWorkspace(t, nil).startCluster()
	c.listWorkers() // this call waits until the coordinator is the leader
	got := c.runClient("admin", "coordinators", "--server", c.coordinator.startupInfo["listen"]+",127.0.0.1:1")
	if want := regexp.MustCompile(`(?m)^127\S+ +leader +1 +\d\S+ *\n127.0.0.1:1 +unknown +0 .*refused`); got.exitStatus != 0 || !want.MatchString(got.stdout) {
		t.Errorf("%+v", got)
	}
	var list []struct {
		Address, Error string
		State          struct {
			IsLeader bool `json:"is_leader"`
		}
	}
	got = c.runClient("admin", "coordinators", "--json", "--server", c.coordinator.startupInfo["listen"]+",127.0.0.1:1")
	if json.Unmarshal([]byte(got.stdout), &list) != nil || len(list) != 2 || !list[0].State.IsLeader || list[1].Error == "" {
		t.Errorf("%+v", got)
	}
}
