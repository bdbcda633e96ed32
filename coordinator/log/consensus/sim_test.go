package consensus

import (
	"cmp"
	"flag"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var (
	seeds = flag.Int("seeds", 0, "how many seeds to run; 30 when 0, or 300 in make long")
	seed  = flag.Uint64("seed", 0, "the first seed")
)

// TestSeeds runs and checks one simulation for each seed. With -seeds=1, it logs the simulation's trace.
func TestSeeds(t *testing.T) {
	if *seeds == 1 {
		w := newWorld(*seed, func(line string) { t.Log(line) })
		if w.run(); w.checker.violation != "" {
			t.Error(w.checker.violation)
		}
		return
	}
	var lock sync.Mutex
	var all coverageCounts
	longtest.ForEachSeed(*seed, cmp.Or(*seeds, longtest.Size(30, 300)), func(s uint64) bool {
		w := newWorld(s, nil)
		if w.run(); w.checker.violation != "" {
			t.Errorf("%s\ngo test ./coordinator/log/consensus -run TestSeeds -v -seed=%d -seeds=1", w.checker.violation, s)
		}
		lock.Lock()
		defer lock.Unlock()
		all.add(w.checker.coverage)
		return w.checker.violation == ""
	})
	if t.Failed() {
		return
	}
	t.Logf("%+v", all)
	if min(all.leaders, all.deposed, all.staleEntries, all.deleted, all.restored, all.damaged, all.lingered, all.paced) == 0 {
		t.Errorf("an event never occurred: %+v", all)
	}
}

func (c *coverageCounts) add(o coverageCounts) {
	c.leaders += o.leaders
	c.deposed += o.deposed
	c.staleEntries += o.staleEntries
	c.deleted += o.deleted
	c.restored += o.restored
	c.damaged += o.damaged
	c.lingered += o.lingered
	c.paced += o.paced
}

func TestSimulation_SameSeedGivesSameTrace(t *testing.T) {
	for s := range uint64(5) {
		a, b := newWorld(s, nil), newWorld(s, nil)
		a.run()
		b.run()
		if a.traceHash != b.traceHash {
			t.Errorf("seed %d gives two different traces", s)
		}
	}
}
