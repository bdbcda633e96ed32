package sim

import (
	"cmp"
	"flag"
	"fmt"
	"slices"
	"sync"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

var (
	firstSeed = flag.Uint64("seed", 1, "the first seed")
	seedCount = flag.Int("seeds", 0, "how many seeds; 40 when 0, or 300 in make long")
	onlyFirst = flag.Bool("first", false, "stop at the first fault")
)

// The first alwaysTwice seeds run twice, and after them one seed in twiceEvery.
const alwaysTwice, twiceEvery = 300, 50

// TestSeeds simulates worlds. Two runs of a seed must have the same events.
func TestSeeds(t *testing.T) {
	seeds := cmp.Or(*seedCount, longtest.Size(40, 300))
	var tracer func(string)
	if seeds == 1 && testing.Verbose() {
		tracer = func(line string) { fmt.Println(line) }
	}
	var lock sync.Mutex
	failed, seen := 0, map[string]int{}
	longtest.EachSeed(*firstSeed, seeds, func(seed uint64) bool {
		got := Run(seed, nil)
		if twice := seed-*firstSeed < alwaysTwice || seed%twiceEvery == 0; twice && !slices.Equal(got.Hashes, Run(seed, tracer).Hashes) {
			t.Errorf("seed %d: two runs differ", seed)
		}
		lock.Lock()
		defer lock.Unlock()
		for kind, n := range got.Seen {
			seen[kind] += n
		}
		if got.Fault != nil {
			t.Errorf("%v\nreplay: go test ./internal/tests/sim -run TestSeeds -seed=%d -seeds=1 -v", got.Fault, seed)
			failed++
		}
		return failed == 0 || failed < 10 && !*onlyFirst
	})
	t.Log(seen)
}
