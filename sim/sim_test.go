package sim

import (
	"flag"
	"fmt"
	"slices"
	"testing"

	"github.com/millrace/millrace/scripts/longtest"
)

var (
	firstSeed = flag.Uint64("seed", 1, "the first seed")
	manySeeds = flag.Int("seeds", 0, "how many seeds; 40 when 0, or 300 in make long")
	onlyFirst = flag.Bool("first", false, "stop at the first fault")
)

// TestSeeds lets worlds pass, each twice: the same must happen.
func TestSeeds(t *testing.T) {
	seeds := *manySeeds
	switch {
	case seeds == 0 && !longtest.Full():
		seeds = 40
	case seeds == 0:
		seeds = 300
	}
	failed, seen := 0, map[string]int{}
	for i := range uint64(seeds) {
		seed := *firstSeed + i
		var text func(string)
		if seeds == 1 && testing.Verbose() {
			text = func(line string) { fmt.Println(line) }
		}
		a, b := Run(seed, nil), Run(seed, text)
		if !slices.Equal(a.Marks, b.Marks) {
			t.Errorf("seed %d: two runs differ", seed)
		}
		for what, n := range a.Seen {
			seen[what] += n
		}
		if a.Fault == nil {
			continue
		}
		t.Errorf("%v\nreplay: go test ./sim -run TestSeeds -seed=%d -seeds=1 -v", a.Fault, seed)
		if failed++; failed == 10 || *onlyFirst {
			t.Fatal("and so on")
		}
	}
	t.Log(seen)
}
