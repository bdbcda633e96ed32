package derive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Earlier is the table with the state that earlier runs have left.
const Earlier = "__earlier"

// Carried is a query whose state an incremental job carries from run to run. The state of totals is one partial
// of all input so far, and each run gives the whole answer. The state of a DISTINCT is its keys, and each run gives
// the rows of new keys.
type Carried struct {
	// Partial, Combine and Merge are as in Derivation. Merge reads the answer of Update.
	Partial, Combine, Merge string
	// Columns are those of the partials, and of Update.
	Columns []*workpb.Column
	// State has the state's columns in their own types, and Stored in the types that Arrow carries.
	State, Stored []*workpb.Column
	// Source is the query over `batch` that the state depends on.
	Source string

	keys []string // the columns of the partials that a DISTINCT compares; nil for totals
}

// HasTotals reports whether each run gives the whole answer.
func (c *Carried) HasTotals() bool { return c.keys == nil }

// IsKey reports whether a column of a state tells its rows apart.
func IsKey(c *workpb.Column) bool { return !partName.MatchString(c.GetName()) && c.GetName() != "__n" }

// Carried returns how a query that isn't Direct is carried. If it can't be, Carried returns nil and the reason.
func (of *Derivation) Carried(ctx context.Context, q Querier) (_ *Carried, reason string, _ error) {
	d, reason := &deriver{q: q, columns: of.BatchColumns}, strings.TrimPrefix(of.Reason, protocol.OneBatchLabel)
	root := d.parseOverInput(ctx, of.tree)
	if root == nil {
		return nil, reason, ctx.Err()
	}
	switch c, err := d.carryDistinct(ctx, copyOf(root), of.ResultColumns); {
	case err != nil:
		return nil, firstLine(err), ctx.Err()
	case c != nil:
		return c, "", nil
	case of.grouped != "":
		return &Carried{
			Partial: of.Partial, Combine: of.Combine, Merge: of.Merge, Source: of.grouped,
			Columns: of.PartialColumns, State: of.restored, Stored: of.PartialColumns,
		}, "", nil
	}
	if plan, err := d.boundPlan(ctx, root); err == nil && of.Kind == PartialMerge { // its Reason only describes the split
		reason = fmt.Sprint(plan.CheckSplit(inputNumber(root)))
	}
	return nil, reason, ctx.Err()
}

// parseOverInput returns the tree of a query that names its input once; nil for any other text.
func (d *deriver) parseOverInput(ctx context.Context, query string) node {
	if root, err := parseOne(ctx, d.q, query); err == nil && len(find(root, isData)) == 1 {
		return root
	}
	return nil
}

// takeModifier removes and returns a query's only modifier, if it has a kind and the rest treats each record
// independently. Otherwise it returns nil, and the tree is of no more use.
func (d *deriver) takeModifier(ctx context.Context, root node, ofKind string) node {
	modifiers := nodes(root, "modifiers")
	if len(modifiers) != 1 || kind(modifiers[0]) != ofKind {
		return nil
	}
	if root["modifiers"] = []any{}; !d.isIndependent(ctx, root) {
		return nil
	}
	return modifiers[0]
}

// OnlySorts reports whether a query would treat each record independently without its ORDER BY.
func (of *Derivation) OnlySorts(ctx context.Context, q Querier) bool {
	d := &deriver{q: q, columns: of.BatchColumns}
	return len(of.sortKey) > 0 && d.takeModifier(ctx, d.parseOverInput(ctx, of.tree), "ORDER_MODIFIER") != nil
}

// carryDistinct returns nil unless a query would treat each record independently without its DISTINCT.
func (d *deriver) carryDistinct(ctx context.Context, root node, result []*workpb.Column) (*Carried, error) {
	modifier := d.takeModifier(ctx, root, "DISTINCT_MODIFIER")
	if modifier == nil {
		return nil, nil
	}
	base, err := d.describeFrom(ctx, root)
	if err != nil {
		return nil, err
	}
	keys := findDistinctKeys(newScope(root, base), distinctTerms(modifier, result), result)
	if contains(listOf(keys.added), isClass("STAR")) {
		return nil, unsplittable("DISTINCT ON doesn't list its keys")
	}
	root["select_list"] = append(list(root, "select_list"), listOf(keys.added)...)
	plan, err := d.boundPlan(ctx, root)
	if err != nil {
		return nil, err
	}
	columns, err := d.describe(ctx, root, d.columns)
	if err := cmp.Or(err, plan.CheckSplit(inputNumber(root)), plan.CheckAnswer()); err != nil {
		return nil, err
	}
	rows, err := printOne(ctx, d.q, root)
	if err != nil {
		return nil, err
	}
	return newDistinct(rows, columns, result, keys.columns)
}

// newDistinct writes the queries of a DISTINCT. Rows selects the answer's columns, and then the keys that it lacks.
func newDistinct(rows string, columns, result []*workpb.Column, keys []int) (c *Carried, err error) {
	for i, column := range columns {
		column.Name = rowName(i, len(result))
	}
	c = &Carried{}
	if c.Columns, err = wired(columns); err != nil {
		return nil, err
	}
	for i, at := range keys {
		c.keys = append(c.keys, columns[at].GetName())
		c.State = append(c.State, &workpb.Column{Name: keyName(i), Type: columns[at].GetType()})
		c.Stored = append(c.Stored, &workpb.Column{Name: keyName(i), Type: c.Columns[at].GetType()})
	}
	made, own := fmt.Sprintf("(%s) AS made(%s)", rows, duckdb.NameList(columns)), c.Columns[:len(result)]
	c.Source = fmt.Sprintf("SELECT %s FROM %s", strings.Join(c.keys, ", "), made)
	c.Partial = c.firstOfEachKey(made, columns)
	c.Combine = c.firstOfEachKey("(SELECT "+castList(c.Columns, columns)+" FROM batch)", columns)
	c.Merge = cast("SELECT "+duckdb.NameList(own)+" FROM batch", own, result)
	return c, nil
}

// firstOfEachKey returns a partial of a DISTINCT. DuckDB's own DISTINCT ON may take any row of a key.
func (c *Carried) firstOfEachKey(from string, columns []*workpb.Column) string {
	items := castList(columns, c.Columns)
	if slices.Equal(c.keys, format.NamesOf(columns)) {
		return fmt.Sprintf("SELECT %s FROM (SELECT DISTINCT * FROM %s)", items, from)
	}
	return fmt.Sprintf("SELECT %s FROM (FROM (SELECT *, row_number() OVER () AS __row FROM %s) "+
		"QUALIFY row_number() OVER (PARTITION BY %s ORDER BY __row) = 1)", items, from, strings.Join(c.keys, ", "))
}

// Update returns the query over a run's partials and the table Earlier, whose columns may differ from State in their
// types. Next makes the next state from Update's answer and Earlier. It is empty if that answer is the state.
func (c *Carried) Update(ctx context.Context, q Querier, earlier []*workpb.Column) (update, next string, err error) {
	var items, matches []string
	for i, column := range c.State {
		items = append(items, converted(earlier[i], column))
	}
	state := fmt.Sprintf("(SELECT %s FROM %s)", strings.Join(items, ", "), Earlier)
	stored := fmt.Sprintf("SELECT %s FROM %s", castList(c.State, c.Stored), state)
	if c.HasTotals() {
		update, err = (&deriver{q: q}).nest(ctx, c.Combine, stored+" UNION ALL FROM batch")
		return update, "", err
	}
	for i, name := range format.NamesOf(c.State) {
		matches = append(matches, fmt.Sprintf("CAST(%s AS %s) IS NOT DISTINCT FROM %s", c.keys[i], c.State[i].GetType(), name))
	}
	update = fmt.Sprintf("FROM (%s) AS made ANTI JOIN %s AS earlier ON %s", c.Combine, state, strings.Join(matches, " AND "))
	return update, fmt.Sprintf("%s UNION ALL SELECT %s FROM batch", stored, strings.Join(c.keys, ", ")), nil
}

// converted selects a column of the earlier state in its new type. The query fails if that changes a key. Only NULL
// can take a type that isn't wider.
func converted(from, to *workpb.Column) string {
	name, old, typ := quote(to.GetName()), from.GetType(), to.GetType()
	fits := "true"
	switch {
	case old == typ:
		return name
	case !Widens(old, typ):
		fits = name + " IS NULL"
	case IsKey(to):
		fits = fmt.Sprintf("TRY_CAST(CAST(%s AS %s) AS %s) IS NOT DISTINCT FROM %[1]s", name, typ, old)
	}
	message := fmt.Sprintf("a value of earlier runs doesn't fit the new type %.60s: keep %.60s with --types, or use --overwrite, "+
		"which deletes the earlier result and reads all input again", typ, old)
	return fmt.Sprintf("CASE WHEN %s THEN CAST(%s AS %s) ELSE error(%s) END AS %[2]s", fits, name, typ, quoteText(message))
}

// widerNumbers are types of which each takes the values of the earlier ones.
var widerNumbers = []string{"TINYINT", "SMALLINT", "INTEGER", "BIGINT", "HUGEINT", "DOUBLE"}

// Widens reports whether the numbers of one type keep their meaning in another.
func Widens(from, to string) bool {
	at := slices.Index(widerNumbers, from)
	decimalToDouble := strings.HasPrefix(from, "DECIMAL(") && to == "DOUBLE"
	return decimalToDouble || at >= 0 && at < slices.Index(widerNumbers, to)
}
