package e2e

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/coordinator/log/consensus"
)

func TestMessages_UsersTextForgesNoLine(t *testing.T) {
	const forgery = "x\nmillrace: a forged line"
	w := newQuickEnv(t)
	c := w.newCluster(0)
	id := c.submitAsync("--command", "echo {}", ":::", "a")
	w.run("cancel", id, "--reason", forgery)

	for _, args := range [][]string{{"result", id}, {"get", id}, {"wait", id, id}, {"get", "--config", forgery, id}} {
		got := w.run(args...)
		if text := "\n" + got.stdout + got.stderr; strings.Contains(text, "\nmillrace: a forged") || !strings.Contains(text, "a forged") {
			t.Errorf("%q prints:%s", args, text)
		}
	}
}

func TestMessages_DamagedSnapshotHarmsNoJob(t *testing.T) {
	w := newQuickEnv(t)
	c := w.newCluster(0)
	c.submitAsync("--command", "echo {}", ":::", "a")
	c.coordinator.kill()
	w.write("store/"+consensus.SnapshotRef{Number: 1}.ObjectName(), "damaged")

	got := w.run("admin", "store", "check", "store")
	if got.status != 1 || !strings.Contains(got.stdout, "all jobs are intact") {
		t.Errorf("%+v", got)
	}
}

func TestMessages_DelayWithoutBatchNamesTheFlag(t *testing.T) {
	w := newQuickEnv(t)
	for batch, wantsAdvice := range map[string]bool{"": true, "--batch=1": false} {
		got := w.run(append(strings.Fields("run --delay 1ms "+batch), "--command", "echo {}", ":::", "a", "b", "c")...)
		if got.status != 0 || strings.Contains(got.stderr, "add --batch 1") != wantsAdvice {
			t.Errorf("with %q: %+v", batch, got)
		}
	}
}
