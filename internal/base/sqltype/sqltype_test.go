package sqltype_test

import (
	"errors"
	"fmt"
	"math"
	"math/big"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/duckdb"
)

// numbers and times give each type's extreme values, its finest step, and a value that every type of its family
// holds.
var numbers = map[string]string{
	"TINYINT": "0|-128|127", "SMALLINT": "0|-32768|32767", "INTEGER": "0|-2147483648|2147483647",
	"BIGINT":   "0|-9223372036854775808|9223372036854775807",
	"HUGEINT":  "0|-170141183460469231731687303715884105728|170141183460469231731687303715884105727",
	"UTINYINT": "0|255", "USMALLINT": "0|65535", "UINTEGER": "0|4294967295", "UBIGINT": "0|18446744073709551615|18446744073709551613",
	"UHUGEINT": "0|340282366920938463463374607431768211455|9007199254740993",
	"FLOAT":    "0|-3.4028235e38|3.4028235e38|1e-45", "DOUBLE": "0|-1.7976931348623157e308|1.7976931348623157e308|5e-324",
}

var times = map[string]string{
	"DATE":         "2000-01-01|5877642-06-25 (BC)|5881580-07-10",
	"TIMESTAMP_S":  "2000-01-01|290309-12-23 (BC)|294247-01-10 04:00:54|2000-01-01 00:00:01",
	"TIMESTAMP_MS": "2000-01-01|290309-12-23 (BC)|294247-01-10 04:00:54|2000-01-01 00:00:00.001",
	"TIMESTAMP":    "2000-01-01|290309-12-23 (BC)|294247-01-10 04:00:54|2000-01-01 00:00:00.000001",
	"TIMESTAMP_NS": "2000-01-01|1677-09-23|2262-04-11|2000-01-01 00:00:00.000000001",
}

func init() {
	// The decimals lie on both sides of the limits of integers and floats.
	for _, d := range [][2]int{{2, 0}, {3, 0}, {7, 0}, {8, 0}, {15, 0}, {16, 0}, {18, 0}, {19, 0}, {20, 0}, {38, 0}, {2, 2}, {4, 1}, {12, 2}, {38, 18}} {
		whole := "0" + strings.Repeat("9", d[0]-d[1])
		fraction := "." + strings.Repeat("9", d[1])
		step := "0." + strings.Repeat("0", max(d[1]-1, 0)) + strings.Repeat("1", min(d[1], 1))
		numbers[fmt.Sprintf("DECIMAL(%d,%d)", d[0], d[1])] = fmt.Sprintf("0|%s|-%[1]s|%s", whole+fraction, step)
	}
}

// exactly returns a text that is the same for equal values of any types of one family.
func exactly(t *testing.T, text, typ string) string {
	if times[typ] != "" {
		return strings.TrimSuffix(text, " 00:00:00")
	}
	if bits := map[string]int{"FLOAT": 32, "DOUBLE": 64}[typ]; bits > 0 {
		f, _ := strconv.ParseFloat(text, bits)
		if math.IsInf(f, 0) {
			return text
		}
		return new(big.Rat).SetFloat64(f).String()
	}
	n, ok := new(big.Rat).SetString(text)
	if !ok {
		t.Fatalf("%q is no number", text)
	}
	return n.String()
}

// outcomes counts what DuckDB's cast does with values.
func outcomes(t *testing.T, db duckdb.DB, to, from, values string) (kept, failed, changed int) {
	for value := range strings.SplitSeq(values, "|") {
		source := fmt.Sprintf("CAST('%s' AS %s)", value, from)
		before, err := db.Rows(t.Context(), "SELECT "+source+"::VARCHAR")
		if err != nil {
			t.Fatal(err)
		}
		// DuckDB has no direct cast between some units of time. TIMESTAMP lies between them.
		after, err := db.Rows(t.Context(), fmt.Sprintf("SELECT %s::%s::VARCHAR", source, to))
		if err != nil && strings.Contains(err.Error(), "Unimplemented type") {
			after, err = db.Rows(t.Context(), fmt.Sprintf("SELECT %s::TIMESTAMP::%s::VARCHAR", source, to))
		}
		switch {
		case err != nil:
			failed++
		case exactly(t, before[0][0], from) == exactly(t, after[0][0], to):
			kept++
		default:
			changed++
		}
	}
	return kept, failed, changed
}

func TestCastCompatibility_MatchesDuckDB(t *testing.T) {
	db, err := duckdb.Open(duckdb.Options{PlanningOnly: true})
	if errors.Is(err, duckdb.ErrNotBuilt) {
		t.Skip(err)
	} else if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	for _, family := range []map[string]string{numbers, times} {
		for from, values := range family {
			for to := range family {
				kept, failed, changed := outcomes(t, db, to, from, values)
				want := sqltype.SomeValuesFit
				if kept == 0 {
					want = sqltype.NeverFits
				} else if failed+changed == 0 {
					want = sqltype.AlwaysFits
				}
				if fit, rounds := sqltype.CastCompatibility(to, from), sqltype.CastMayRound(to, from); fit != want || rounds != (changed > 0) {
					t.Errorf("%s as %s: the fit is %d, and Rounds is %t, but DuckDB keeps %d values, refuses %d and changes %d",
						from, to, fit, rounds, kept, failed, changed)
				}
			}
		}
	}
}

func TestCastCompatibility_AcrossTypeFamilies(t *testing.T) {
	for pair, want := range map[string]sqltype.Compatibility{
		"HUGEINT > VARCHAR": sqltype.AlwaysFits, "UUID > VARCHAR": sqltype.AlwaysFits, "ENUM('a') > VARCHAR": sqltype.AlwaysFits,
		"UHUGEINT > BIGNUM": sqltype.AlwaysFits, "BIGINT[] > BIGINT[]": sqltype.AlwaysFits, "VARCHAR > UUID": sqltype.SomeValuesFit,
		"DOUBLE > VARCHAR": sqltype.NeverFits, "DECIMAL(9,2) > VARCHAR": sqltype.NeverFits, "VARCHAR > BIGINT": sqltype.NeverFits,
		"BOOLEAN > INTEGER": sqltype.NeverFits, "DATE > BIGINT": sqltype.NeverFits, "TIMESTAMP > TIMESTAMP WITH TIME ZONE": sqltype.NeverFits,
		"INTEGER[] > BIGINT[]": sqltype.NeverFits, "ENUM('a')[] > VARCHAR": sqltype.NeverFits, "DECIMAL(9,2)[] > DOUBLE": sqltype.NeverFits,
		"DECIMAL(2,9) > DOUBLE": sqltype.NeverFits, "DECIMAL(9999999999,0) > DOUBLE": sqltype.NeverFits, " > BIGINT": sqltype.NeverFits,
	} {
		if from, to, _ := strings.Cut(pair, " > "); sqltype.CastCompatibility(to, from) != want {
			t.Errorf("%s: got %d, want %d", pair, sqltype.CastCompatibility(to, from), want)
		}
	}
}
