//go:build linux && cgo

package e2e

import (
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/tests/harness"
)

// shownFigures are the figures of a job that both its page and `millrace get` show. A figure that is absent is zero.
type shownFigures struct {
	state, percent, done, speed string
	left                        time.Duration
}

// firstGroup returns the first group of a pattern's first match, or "" if nothing matches.
func firstGroup(pattern, text string) string {
	if match := regexp.MustCompile(pattern).FindStringSubmatch(text); match != nil {
		return match[1]
	}
	return ""
}

func (s *clusterTab) figuresInShell(id string) shownFigures {
	text := s.run("get", id).stdout
	f := shownFigures{
		state:   firstGroup(`(?m)^state +(?:\w+ \()?(\w+)`, text),
		percent: firstGroup(`(?m)^input +(\d\d?)% done`, text),
		done:    firstGroup(`(?m)^input +(?:\d+% done: )?([\d,]+)`, text),
		speed:   firstGroup(`(?m)^speed +(\S+ \w+/\w+)(?:;|$)`, text),
	}
	f.left, _ = time.ParseDuration(firstGroup(`(?m)^time .*, (\S+) left`, text))
	return f
}

func (s *clusterTab) figuresOnPage() shownFigures {
	// One script reads everything, so that the page can't update itself in between.
	text := s.eval(`[...document.querySelectorAll('.sentence, .figures dd')].map(e => e.textContent.trim()).join('\n')`)
	f := shownFigures{
		state:   strings.NewReplacer("partly", "partial").Replace(strings.ToLower(firstGroup(`^(\w+)`, text))),
		percent: firstGroup(`(\d+)% done`, text),
		done:    firstGroup(`^.*\n([\d,]+)`, text),
		speed:   firstGroup(`^.*\n.*\n(\d.*)`, text),
	}
	f.left, _ = time.ParseDuration(strings.NewReplacer("min", "m", " ", "").Replace(firstGroup(`about (.*) left`, text)))
	return f
}

// awaitSameFigures opens a job's page, and waits until the page and `millrace get` have both shown the same figures, for
// which isWanted holds. They need not show them at the same instant, because the figures may be changing.
func (s *clusterTab) awaitSameFigures(id string, isWanted func(shownFigures) bool) {
	s.Helper()
	var shell, page shownFigures
	inShell, onPage := map[shownFigures]bool{}, map[shownFigures]bool{}
	s.openJob(id)
	agree := harness.Eventually(quickWaitTimeout, func() bool {
		shell, page = s.figuresInShell(id), s.figuresOnPage()
		inShell[shell], onPage[page] = true, true
		return onPage[shell] && isWanted(shell) || inShell[page] && isWanted(page)
	})
	if !agree {
		s.Errorf("the shell shows %+v, and the page %+v:\n%s", shell, page, s.run("get", id).stdout)
	}
}

func equalTo(want shownFigures) func(shownFigures) bool {
	return func(got shownFigures) bool { return got == want }
}

func (s *clusterTab) wantMainText(want string, unwanted ...string) {
	s.Helper()
	text := s.eval("document.querySelector('main').textContent")
	for _, part := range unwanted {
		if strings.Contains(text, part) {
			s.Errorf("the page contains %q:\n%s", part, text)
		}
	}
	if !strings.Contains(text, want) {
		s.Errorf("the page lacks %q:\n%s", want, text)
	}
}

func TestBrowser_AgreesWithGetBeforeAndAfterRestart(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"app.log": "first\n"})
	b, c := w.newBrowser(), w.newCluster(0)
	c.startWorker("node1", "--slots", "3")
	c.awaitWorkerReady("node1")
	link := c.startWebOnLoopback()
	s := &clusterTab{browserTab: b, c: c, link: link, root: b.openLink(link)}

	// The delay outlasts the test, so the paced job's figures don't change.
	paced := c.submitAsync("--batch", "2", "--delay", "1h", "--command", "echo {}", ":::", "1", "2", "3", "4", "5", "6")
	partial := c.submitAsync("--command", "test {} != y", ":::", "x", "y", "z")
	failed := c.submitAsync("--command", "false {}", ":::", "x", "y", "z")
	stream := c.submitAsync("--follow", "--command", "cat", "app.log", "-o", "lines/")
	c.awaitJobEnd(partial, "partial")
	c.awaitJobEnd(failed, "failed")
	appLog := s.openForAppend("app.log")

	check := func() {
		s.awaitSameFigures(paced, equalTo(shownFigures{"running", "33", "2", "2 invocations/h", 2 * time.Hour}))
		s.wantMainText("Running, 33% done, about 2 h left.", "Why does it wait?")

		s.awaitSameFigures(partial, func(f shownFigures) bool { return f.state == "partial" && f.done == "3" && f.speed != "" })
		s.awaitSameFigures(failed, func(f shownFigures) bool { return f.state == "failed" && f.done == "3" && f.percent == "" })
		s.wantMainText("3 failed.", "% done")
		if got := s.eval(`[...document.querySelectorAll('#items tbody b')].map(e => e.textContent).sort()`); got != "x,y,z" {
			s.Errorf("the failed items are %s", got)
		}
		if got := s.eval(`[...document.querySelectorAll('#bad td.n:not(.soft)')].map(e => e.textContent)`); got != "3,3" {
			s.Errorf("the failures and the dead letters are %s", got)
		}

		// The bursts continue until both have shown one, however slow the machine is.
		stopBursts, stopped := make(chan bool), make(chan bool)
		go func() {
			defer close(stopped)
			for tick := time.Tick(200 * time.Millisecond); ; {
				select {
				case <-stopBursts:
					return
				case <-tick:
					appLog.WriteString(strings.Repeat("line\n", 1000)) //nolint:errcheck // the speed would stay too low
				}
			}
		}()
		s.awaitSameFigures(stream, func(f shownFigures) bool { return f.state == "running" && strings.HasSuffix(f.speed, "k records/s") })
		close(stopBursts)
		<-stopped
		records := len(strings.Fields(s.read("app.log")))
		s.awaitSameFigures(stream, equalTo(shownFigures{state: "running", done: view.FormatInt(int64(records)), speed: "0 records/s"}))

		s.open(s.root)
		s.wantMainText("2 jobs are running", "next batch starts")
	}
	check()

	// Pausing makes the stream write a checkpoint, from which a new driver continues.
	s.run("pause", stream)
	c.eventually("the stream has stopped", func() bool { return c.job(stream).GetStats().GetBatchesRunning() == 0 })
	c.coordinator.kill()
	c.coordinator = c.startCoordinator(c.serverAddress(), c.gossipAddress())
	c.awaitWorkerReady("node1")
	s.run("resume", stream)
	s.openJob(stream)
	s.awaitText("#stream")
	s.wantMainText("It has written", "no output yet")
	check()
}

func TestBrowser_NamesLoadingTime(t *testing.T) {
	needTool(t, "python3", "Python")
	w := newParallelEnv(t, map[string]string{
		"in.txt":   "a\n",
		"model.py": "import time\nclass Model:\n    def __init__(self): time.sleep(1)\n    def __call__(self, line): return line\n",
	})
	b, c := w.newBrowser(), w.newCluster(1)
	link := c.startWebOnLoopback()
	s := &clusterTab{browserTab: b, c: c, link: link, root: b.openLink(link)}
	id := c.submitAsync("--python", "model.py:Model", "in.txt")
	c.awaitJobEnd(id, "done")

	slots := firstGroup(`(?m)^slots +(.*)`, s.run("get", id).stdout)
	if loading, _ := time.ParseDuration(firstGroup(`(\S+) loading code`, slots)); loading < time.Second {
		t.Errorf("the slot time is %q, which lacks the constructor's second", slots)
	}
	s.openJob(id)
	s.wantMainText("Slot time: " + slots)
}
