//go:build cgo

package sqlsplit

import (
	"fmt"
	"strings"
	"testing"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

var oneColumn = Input{Columns: []*workpb.Column{{Name: "a", Type: "BIGINT"}}}

func TestExpandedSize_AcceptsSelfNamedMacros(t *testing.T) {
	if _, err := Split(t.Context(), openTestDB(t).db, "SELECT current_database(), current_schema() FROM input", oneColumn); err != nil {
		t.Error(err)
	}
}

func TestExpandedSize_RejectsExponentialQueries(t *testing.T) {
	w := openTestDB(t)
	for n, want := range map[int]bool{4: false, 40: true} {
		chain := func(link string) (text string) {
			for i := range n {
				text += fmt.Sprintf(link, i, i+1)
			}
			return text
		}
		for _, query := range []string{
			"SELECT sum(a) AS c0" + chain(", c%[1]d + c%[1]d AS c%d") + " FROM input",
			"WITH c0 AS (FROM input)" + chain(", c%[2]d AS (FROM c%[1]d UNION ALL FROM c%[1]d)") + fmt.Sprint(" FROM c", n),
			"SELECT " + strings.Repeat("nullif(", n) + "a" + strings.Repeat(", 2)", n) + " FROM input",
			"SELECT " + strings.Repeat("(", n) + "a" + strings.Repeat(" BETWEEN 0 AND 2)::INT", n) + " FROM input",
		} {
			_, err := Split(t.Context(), w.db, query, oneColumn)
			if (err != nil) != want || want && !strings.Contains(err.Error(), "too large to plan") {
				t.Errorf("%.60s with %d links: %v", query, n, err)
			}
		}
	}
}
