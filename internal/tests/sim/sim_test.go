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

var allSetups = []Setup{
	SetupCluster, SetupLocal, SetupSSH, SetupIncremental, SetupPipelines, SetupShuffle, SetupRetries, SetupElections,
	SetupQueues, SetupAimedFaults, SetupStutter, SetupBystanders, SetupSlots, SetupShares, SetupShapes,
}

var (
	firstSeed            = flag.Uint64("seed", 1, "the first seed")
	seedCount            = flag.Int("seeds", 0, "how many seeds; 40 when 0, or 300 in make long")
	onlySetup            = flag.String("setup", "", fmt.Sprint("run every seed in only one of the setups ", allSetups))
	stopAtFirstViolation = flag.Bool("first", false, "stop at the first fault")
)

// shouldCheckDeterminism reports whether a seed runs a second time, to check that the simulation is deterministic. The
// first seeds do, and after them one in every 50.
func shouldCheckDeterminism(seed uint64) bool {
	first := uint64(300)
	if isQuick := *seedCount == 0 && !longtest.UsesLargeSizes(); isQuick {
		first = 7 // enough to cover every setup
	}
	return seed-*firstSeed < first || seed%50 == 0
}

// setupsForSeed returns the setups in which a seed runs.
func setupsForSeed(seed uint64) []Setup {
	if *onlySetup != "" {
		return []Setup{Setup(*onlySetup)}
	}
	second := []Setup{SetupShuffle, SetupLocal, SetupSSH, SetupIncremental, SetupShuffle, SetupPipelines, SetupPipelines}[seed%7]
	third := []Setup{SetupShares, SetupStutter}[seed%2]
	return []Setup{SetupCluster, second, third, SetupRetries, SetupElections, SetupQueues, SetupBystanders, SetupSlots, SetupAimedFaults, SetupShapes}
}

// TestSeeds simulates worlds. Two runs of a seed must have the same events.
func TestSeeds(t *testing.T) {
	if *onlySetup != "" && !slices.Contains(allSetups, Setup(*onlySetup)) {
		t.Fatalf("-setup=%s: want one of %v", *onlySetup, allSetups)
	}
	seeds := cmp.Or(*seedCount, longtest.Size(40, 300))
	var tracer func(string)
	if seeds == 1 && testing.Verbose() {
		tracer = func(line string) { fmt.Println(line) }
	}

	var lock sync.Mutex
	failed, seen := 0, map[string]int{}
	try := func(seed uint64, setup Setup) bool {
		got := Run(seed, setup, nil)
		if shouldCheckDeterminism(seed) && !slices.Equal(got.EventHashes, Run(seed, setup, tracer).EventHashes) {
			t.Errorf("seed %d, %s: two runs differ", seed, setup)
		}
		lock.Lock()
		defer lock.Unlock()
		for kind, n := range got.EventCounts {
			seen[kind] += n
		}
		if got.Violation != nil {
			t.Errorf("%v\nreplay: go test ./internal/tests/sim -run TestSeeds -seed=%d -seeds=1 -setup=%s -v", got.Violation, seed, setup)
			failed++
		}
		return failed == 0 || failed < 10 && !*stopAtFirstViolation
	}

	longtest.ForEachSeed(*firstSeed, seeds, func(seed uint64) bool {
		for _, setup := range setupsForSeed(seed) {
			if !try(seed, setup) {
				return false
			}
		}
		return true
	})
	t.Log(seen)
}

// In this world, a deposed leader grants an item an extra attempt that its successor has denied, and that attempt finds
// a full disk.
func TestAdoption_RefusesAttemptThatTheLogDenies(t *testing.T) {
	if violation := Run(685, SetupRetries, nil).Violation; violation != nil {
		t.Error(violation)
	}
}
