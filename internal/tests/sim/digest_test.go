package sim

import (
	"bytes"
	"flag"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/tests/longtest"
)

var digestFile = flag.String("digests", "", "write a digest of each world's decisions to this file, for scripts/sim-compare")

func TestWriteDigests(t *testing.T) {
	if *digestFile == "" {
		t.Skip("make sim-compare runs this test")
	}
	lines := make([]string, *seedCount)
	longtest.ForEachSeed(*firstSeed, *seedCount, func(seed uint64) bool {
		for _, setup := range setupsForSeed(seed) {
			digest, got := Digest(seed, setup)
			lines[seed-*firstSeed] += fmt.Sprintf("%d %s %x %t\n", seed, setup, digest, got.Violation == nil)
		}
		return true
	})

	if err := os.WriteFile(*digestFile, []byte(strings.Join(lines, "")), 0o600); err != nil {
		t.Fatal(err)
	}
}

func TestDigest_IsDeterministicPerWorld(t *testing.T) {
	first, got := Digest(1, SetupCluster)
	if got.Violation != nil {
		t.Fatal(got.Violation)
	}
	again, _ := Digest(1, SetupCluster)
	other, _ := Digest(1, SetupLocal)
	if !bytes.Equal(first, again) || bytes.Equal(first, other) {
		t.Errorf("got %x and %x for the same world, and %x for another", first, again, other)
	}
}

func TestDigest_IgnoresOnlyNames(t *testing.T) {
	type order struct{ Job int }
	type renamed struct{ ID int }
	encode := func(orders ...ledger.Order) string {
		var text strings.Builder
		e := digestEncoder{out: &text, typeNumbers: map[reflect.Type]int{}}
		e.encode(reflect.ValueOf(ledger.Decision{Orders: orders}))
		return text.String()
	}
	original := encode(order{1}, order{2})
	if encode(renamed{1}, renamed{2}) != original {
		t.Error("renaming a type changes the digest")
	}

	if encode(order{1}, order{3}) == original {
		t.Error("another value leaves the digest unchanged")
	}
	if encode(order{1}, renamed{2}) == original {
		t.Error("another type of order leaves the digest unchanged")
	}
}
