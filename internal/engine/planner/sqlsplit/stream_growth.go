package sqlsplit

import (
	"context"
	"slices"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
)

// FindTypeDependentGrowth returns the name of a column that has grown, and whose type affects the values in the state
// of a chain of queries. Earlier and later records would then disagree, as the keys v1 and v1.0 do. It returns "" if
// there is no such column. When in doubt, it returns any column that has grown.
func FindTypeDependentGrowth(ctx context.Context, q Querier, queries []string, in Input) (name string, _ error) {
	use := (&splitter{querier: q, input: in}).traceColumnUses(ctx, (*logicalplan.Plan).TypeDependentStateUses, queries)
	for i, c := range in.Columns {
		isUsed := func(path []string) bool { return use(i, path...) != logicalplan.UseNone }
		if c.GetInitialType() != "" && slices.ContainsFunc(changedFieldPaths(c.GetInitialType(), c.GetType()), isUsed) {
			return c.GetName(), ctx.Err()
		}
	}
	return "", ctx.Err()
}

// changedFieldPaths returns the paths of the STRUCT fields that are new or have another type. The empty path stands
// for a whole value.
func changedFieldPaths(before, after string) (paths [][]string) {
	old, grown := textreader.ParseNestedType(before), textreader.ParseNestedType(after)
	if before == after {
		return nil
	}
	if old.Kind != "STRUCT" || grown.Kind != "STRUCT" {
		return [][]string{nil}
	}
	for i, typ := range grown.ChildTypes {
		oldType := ""
		if i < len(old.ChildTypes) { // new fields come last
			oldType = old.ChildTypes[i]
		}
		for _, path := range changedFieldPaths(oldType, typ) {
			paths = append(paths, append([]string{grown.FieldName(i)}, path...))
		}
	}
	return paths
}
