package consensus

import (
	"cmp"
	"flag"
	"testing"

	"github.com/millrace/millrace/scripts/longtest"
)

var (
	seeds = flag.Int("seeds", 0, "how many worlds to play; 30 when 0, or 300 in make long")
	seed  = flag.Int("seed", -1, "the one world to play, and to tell of")
)

// TestSeeds plays worlds, and judges them.
func TestSeeds(t *testing.T) {
	if *seed >= 0 {
		w := newWorld(uint64(*seed), func(line string) { t.Log(line) })
		if w.play(); w.book.fault != "" {
			t.Error(w.book.fault)
		}
		return
	}
	many := cmp.Or(*seeds, 300)
	if *seeds == 0 && !longtest.Full() {
		many = 30
	}
	var all counts
	for s := range many {
		w := newWorld(uint64(s), nil)
		if w.play(); w.book.fault != "" {
			t.Fatalf("%s\ngo test ./coordinator/log/consensus -run TestSeeds -v -seed=%d", w.book.fault, s)
		}
		all.add(w.book.seen)
	}
	t.Logf("%+v", all)
	if all.leaders*all.deposed*all.strayed*all.deleted*all.restored*all.damaged == 0 {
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
