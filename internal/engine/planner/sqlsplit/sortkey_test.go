//go:build cgo

package sqlsplit

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// trickyValuesByType has tricky values for each type: values that are equal although their bytes differ, and values
// that sort in a different order than their bytes.
var trickyValuesByType = map[string]string{
	"BOOLEAN": "true|false", "TINYINT": "-128|1|127", "SMALLINT": "-256|1|256", "INTEGER": "-256|1|256", "BIGINT": "-256|1|256",
	"UTINYINT": "1|128|255", "USMALLINT": "1|256|65535", "UINTEGER": "1|256|4294967295", "UBIGINT": "1|256|18446744073709551615",
	"HUGEINT": "-1|0|18446744073709551616", "UHUGEINT": "0|1|340282366920938463463374607431768211455",
	"BIGNUM": "-0|0|-1|-256|255|256", "DECIMAL(20,2)": "-0.01|9.5|10",
	"FLOAT": "-0.0|0.0|nan|-nan|inf|-inf|-1", "DOUBLE": "-0.0|0.0|nan|-nan|inf|-inf|-1",
	"VARCHAR": "|a|A|é|a ", "JSON": "1| 1|{}|10|9", "BLOB": `|\x00|\x01|\x00\x00|\xFF`, "BIT": "0|00|1|01|111111111", "ENUM('z', 'a')": "a|z",
	"UUID": "00000000-0000-0000-0000-000000000000|ffffffff-0000-0000-0000-000000000000|7fffffff-0000-0000-0000-000000000000",
	"DATE": "infinity|-infinity|1969-12-31|10000-01-01", "TIME": "24:00:00|00:00:00", "TIME_NS": "10:00:00.000000001|10:00:00",
	"TIME WITH TIME ZONE": "10:00:00+02|08:00:00+00|09:00:00+00|23:00:00-05|01:00:00+05|00:00:00+00",
	"INTERVAL":            "30 hours|50 hours|1 day 6 hours|1 day|24 hours|1 month|30 days|1 day -25 hours|-1 hour|1 month -1 day",
	"TIMESTAMP":           "infinity|1969-12-31|2020-01-01", "TIMESTAMP_S": "1969-12-31|2020-01-01", "TIMESTAMP_MS": "1969-12-31|2020-01-01",
	"TIMESTAMP_NS": "1969-12-31|2020-01-01", "TIMESTAMP WITH TIME ZONE": "2020-01-01 10:00:00+02|2020-01-01 08:00:00+00|2020-01-01 09:00:00+00",
}

var directions = []string{"ASC", "DESC", "ASC NULLS FIRST", "DESC NULLS FIRST"}

// The producer of a range exchange sorts by the original values, even those that it transfers as text.
func TestExchange_RangeProducersWriteKeysInOrder(t *testing.T) {
	f := openFakeCluster(t)
	for _, direction := range directions {
		f.checkDistributedResult("SELECT id FROM input ORDER BY k::HUGEINT "+direction+", s DESC, id", ClusterConfig{Partitions: 2})
	}
}

// For every type, an exchange must sort keys in the same order as ORDER BY, and must bring equal keys together.
func TestExchange_SupportsEveryKeyType(t *testing.T) {
	longtest.Skip(t)
	t.Parallel()
	f, untested := &fakeCluster{testDB: openTestDB(t)}, slices.Clone(rangeKeyTypes)
	for typ, values := range trickyValuesByType {
		name, _, _ := strings.Cut(typ, "(")
		untested = slices.DeleteFunc(untested, func(listed string) bool { return listed == name })
		keys := []string{"x"}
		if sortNormalizerByType[typ] != "" || typ == "DOUBLE" {
			keys = append(keys, "[x]", "{'a': x}")
		}
		for _, key := range keys {
			f.exec(fmt.Sprintf("CREATE OR REPLACE TABLE input AS SELECT id, %s AS k FROM (SELECT id, CAST(v AS %s) AS x FROM unnest(split(%s, '|') || [NULL]) WITH ORDINALITY t(v, id))",
				key, typ, quoteString(values)))
			f.useTables(map[string]int64{"input": 60000}, "input")
			for _, query := range []string{"SELECT id FROM input ORDER BY k DESC NULLS FIRST, id", "SELECT min(id), count(*) FROM input GROUP BY k"} {
				want, err := f.runQuery(t.Context(), query)
				if err != nil {
					t.Fatal(err)
				}
				stages, reason := f.distribute(f.split(query), ClusterConfig{Partitions: 3})
				if len(stages) == 0 || endsWithOrderBy(query) && !stages[0].HasExchangeKey {
					t.Errorf("%s of %s: %s has no exchange: %s", key, typ, query, reason)
				} else if diff := diffResults(want, f.runStages(stages, 3), endsWithOrderBy(query)); diff != "" {
					t.Errorf("%s of %s: %s: %s", key, typ, query, diff)
				}
			}
			// With one batch, a single producer must put all of the values in the order of their keys.
			for _, direction := range directions {
				f.checkDistributedResult("SELECT id FROM input ORDER BY k "+direction+", id", ClusterConfig{Partitions: 1})
			}
		}
	}
	if len(untested) > 0 {
		t.Errorf("no values for %q", untested)
	}
}
