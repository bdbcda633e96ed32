//go:build cgo

package sqlsplit

import (
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// The rows of a frequent key may be spread over several batches only in inner and left joins on `=`. In an outer
// join, that is allowed only for the side whose unmatched rows are kept.
func TestExchange_SplitsHotKeysOnlyInSafeJoins(t *testing.T) {
	longtest.Skip(t)
	f := openFakeCluster(t)
	f.useTables(map[string]int64{"input": 9e10, "b": 4e10}, "input", "b")
	for rest, want := range map[string]string{
		"JOIN b ON a.k = b.w":                                              "kw",
		", b WHERE a.k = b.w":                                              "kw",
		"LEFT JOIN b ON a.k = b.w":                                         "k",
		"RIGHT JOIN b ON a.k = b.w":                                        "w",
		"FULL JOIN b ON a.k = b.w":                                         "",
		"SEMI JOIN b ON a.k = b.w":                                         "",
		"JOIN b ON a.k IS NOT DISTINCT FROM b.w":                           "",
		"LEFT JOIN b ON a.k IS NOT DISTINCT FROM b.w":                      "",
		"JOIN b ON a.k = b.w QUALIFY count(*) OVER (PARTITION BY a.k) > 1": "",
	} {
		stages, _ := f.distribute(f.split("SELECT a.id FROM input a "+rest), ClusterConfig{Partitions: 4, LargeTableBytes: 1 << 20})
		last, got := stages[len(stages)-1], ""
		for _, r := range append([]TableRead{last.Input}, last.OtherInputs...) {
			if r.MaySplitHotKeys {
				got += r.KeyDescription
			}
		}
		if last.Input.Mode != readModeHash || got != want {
			t.Errorf("%s splits %q, and not %q: %s", rest, got, want, summarizeStages(stages))
		}
	}
}
