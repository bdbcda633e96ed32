package cli

import (
	"strings"
	"testing"
)

func TestBadRecords_MaxBadPercentCountsAllRecords(t *testing.T) {
	skipWithoutSQL(t)
	good, bad := "1,2\n", "5\n"
	w := newWorkspace(t, map[string]string{
		"tenth.csv": "a,b\n" + strings.Repeat(good, 90) + strings.Repeat(bad, 10),
		"early.csv": "a,b\n" + strings.Repeat(good, 2000) + strings.Repeat(bad, 1500) + strings.Repeat(good, 150_000),
	})
	count := func(share string, args ...string) commandResult {
		return w.run("", append([]string{"run", "--max-bad", share, "--sql", "SELECT count(*) AS n FROM input"}, args...)...)
	}
	w.want(count("10%", "tenth.csv"), 0, "n\n90\n", "100 records")
	w.want(count("9.9%", "tenth.csv"), 1, "", "10 records are bad, but --max-bad allows 9.9%")
	w.want(count("1%", "early.csv", "--batch", "1/20"), 0, "n\n152000\n")
}
