package consensus

import (
	"cmp"
	"flag"
	"sync"
	"testing"

	"github.com/millrace/millrace/scripts/longtest"
)

var (
	seeds = flag.Int("seeds", 0, "how many worlds to play; 30 when 0, or 300 in make long")
	seed  = flag.Uint64("seed", 0, "the first seed")
)

// TestSeeds plays worlds, and checks them. With -seeds=1 it logs the world's trace.
func TestSeeds(t *testing.T) {
	if *seeds == 1 {
		w := newWorld(*seed, func(line string) { t.Log(line) })
		if w.play(); w.book.fault != "" {
			t.Error(w.book.fault)
		}
		return
	}
	var lock sync.Mutex
	var all counts
	longtest.EachSeed(*seed, cmp.Or(*seeds, longtest.Size(30, 300)), func(s uint64) bool {
		w := newWorld(s, nil)
		if w.play(); w.book.fault != "" {
			t.Errorf("%s\ngo test ./coordinator/log/consensus -run TestSeeds -v -seed=%d -seeds=1", w.book.fault, s)
		}
		lock.Lock()
		defer lock.Unlock()
		all.add(w.book.seen)
		return w.book.fault == ""
	})
	if t.Failed() {
		return
	}
	t.Logf("%+v", all)
	if min(all.leaders, all.deposed, all.strayed, all.deleted, all.restored, all.damaged) == 0 {
		t.Errorf("something never happened: %+v", all)
	}
}

func (c *counts) add(o counts) {
	c.leaders += o.leaders
	c.deposed += o.deposed
	c.strayed += o.strayed
	c.deleted += o.deleted
	c.restored += o.restored
	c.damaged += o.damaged
}

// TestSeedRepeats: one seed is one world.
func TestSeedRepeats(t *testing.T) {
	for s := range uint64(5) {
		a, b := newWorld(s, nil), newWorld(s, nil)
		a.play()
		b.play()
		if a.hash != b.hash {
			t.Errorf("seed %d has two stories", s)
		}
	}
}
