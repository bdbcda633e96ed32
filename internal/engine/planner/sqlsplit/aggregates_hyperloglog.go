package sqlsplit

import (
	"fmt"
	"math"
)

// approxCountDistinct is the name of DuckDB's HyperLogLog aggregate. The low 6 bits of a value's hash choose one of 64
// registers. The value's rank is the position of the lowest 1 bit in the rest of the hash. Each register keeps the
// highest rank that it has seen.
const approxCountDistinct = "approx_count_distinct"

// addHyperLogLog splits approx_count_distinct. The partial holds the distinct pairs of register and rank, encoded as
// 64 * register + rank. A billion values yield about 1,500 pairs. The merge uses Ertl's estimator ("New
// cardinality estimation algorithms for HyperLogLog sketches", 2017), so its result equals DuckDB's. DuckDB's own
// EXPORT_STATE can't be used, because it has no bound plan.
func (p *partialColumnSet) addHyperLogLog(a *aggregateCall) {
	// Setting bit 58 caps the rank of a hash whose remaining bits are all 0. The expression xor(x, x - 1) has a 1 for
	// each bit of x up to and including its lowest 1 bit.
	rest := fmt.Sprintf("(CAST(hash(%s) >> 6 AS BIGINT) | %d)", a.args[0], int64(1)<<58)
	pair := fmt.Sprintf("64 * CAST(hash(%s) & 63 AS SMALLINT) + bit_count(xor(%[2]s, %[2]s - 1))", a.args[0], rest)
	pairs := p.add(a.withoutNulls().formatCall("list", "DISTINCT "+pair), "nullif(list_sort(list_distinct(flatten(list(%s)))), [])", "")

	// The pairs are sorted, so the last pair of each register has the highest rank.
	highest := fmt.Sprintf("list_filter(%[1]s, lambda e, i: e // 64 IS DISTINCT FROM %[1]s[i + 1] // 64)", pairs)
	// The estimate is 64² / (2 ln 2) divided by the sum of two terms, in which r lists the non-empty registers. The
	// first term adds 2^-rank for each of them. The second is Ertl's correction for the empty registers.
	const (
		filled = "list_sum(list_transform(r, lambda e: pow(0.5, e % 64)))"
		empty  = "64 - len(r) + 64 * list_sum(list_transform(range(12), lambda k: pow(1 - len(r) / 64, 2 << k) * (1 << k)))"
	)
	a.finalExpr = fmt.Sprintf("coalesce(list_transform([%s], lambda r: round(%v / (%s + %s)))[1], 0)", highest, 64*64/(2*math.Ln2), filled, empty)
}
