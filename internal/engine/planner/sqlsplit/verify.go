package sqlsplit

import (
	"context"
	"regexp"

	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A worker runs SQL that another worker has planned, and doesn't trust it more than a user's query. This file checks
// such generated SQL, and the type names that are pasted into it.

// createEnumPattern matches the statements that run before a PIVOT. Its capture group is the inner query.
var createEnumPattern = regexp.MustCompile(`(?s)^CREATE OR REPLACE TEMP TYPE \w+ AS ENUM \((.*)\)$`)

// VerifyStep checks a step that another worker has planned against the same rules as a user's query. It returns a
// *QueryError if the step does anything but select from its batch and its tables.
func VerifyStep(ctx context.Context, q Querier, step *workpb.SqlStep) error {
	var tables []string
	for _, t := range step.GetTables() {
		tables = append(tables, t.GetName())
	}

	queries := []string{step.GetQuery()}
	for _, statement := range step.GetBefore() {
		if query := QueryInSetupStatement(statement); query != "" {
			queries = append(queries, query)
		} else if statement != createInputViewSQL {
			return queryErrorf("the statement %.200q is not allowed", statement)
		}
	}

	for _, query := range queries {
		parsed, err := parseStatements(ctx, q, query)
		if err != nil {
			return err
		}
		if len(parsed) > 1 {
			return queryErrorf("a query has several statements")
		}
		if inferTraits(parsed).SetsRandomSeed && !step.GetSetsSeed() {
			return queryErrorf("the query calls setseed, but its step does not declare that, so it could change the random numbers of other jobs")
		}

		// Call checkTablesAndCalls rather than checkAndCountReads, because a generated query, unlike a user's query,
		// may have a WITH query named `input`.
		if err := checkTablesAndCalls(parsed, tables); err != nil {
			return err
		}
	}
	return nil
}

var (
	// quotedTextPattern matches a quoted name or a plain string. It doesn't match a string with a prefix such as E,
	// because the prefix changes how escapes work.
	quotedTextPattern = regexp.MustCompile(`"[^"\x00]*"|\B'[^'\x00]*'`)
	typeNamePattern   = regexp.MustCompile(`^[\w ,()\[\]]*$`)
)

// IsSafeTypeName reports whether a text is safe to put into SQL as a type: it can't end the
// expression or statement around it.
func IsSafeTypeName(name string) bool {
	// Outside of quotes, allow only words, commas and balanced brackets, and no comma at the top level.
	bare := quotedTextPattern.ReplaceAllString(name, " ")
	types, balanced := textreader.SplitTypeList(bare)
	return balanced && len(types) == 1 && typeNamePattern.MatchString(bare)
}
