package pg

import (
	"context"
	"errors"
	"fmt"
	"regexp"
	"strconv"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/access/netpolicy"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Table is an opened table, view or query.
type Table struct {
	Input
	networkRules       *netpolicy.Rules
	config             *pgx.ConnConfig
	conn               *Conn
	fromSQL            string // the SQL after FROM; for a table or a view, its quoted name
	columns            []*column
	maxTimeCursorValue string // the greatest value that a time cursor may have; set by CaptureCursor
}

// Open connects to the database, and finds the table's columns. If rules is not nil, as on a worker, the input
// must not be a query. The caller closes the table.
func Open(ctx context.Context, rules *netpolicy.Rules, in Input) (*Table, error) {
	// A worker runs no user's query. Even in a read-only transaction, a query can lock tables or end other
	// sessions.
	if rules != nil && in.Query != "" {
		return nil, processor.Fatal("a cluster runs no query in PostgreSQL: create a view, and name it with ?table=, or use millrace run")
	}

	config, err := parseConnConfig(rules, in.URL)
	if err != nil {
		return nil, err
	}

	t := &Table{Input: in, networkRules: rules, config: config}
	t.conn, err = connectWithConfig(ctx, rules, config)
	if err != nil {
		return nil, err
	}
	if err := t.resolveFromSQL(ctx); err != nil {
		t.Close()
		return nil, t.explainReadError(err)
	}

	// Use a transaction, because its text formats decide how the constants in a query are parsed.
	err = t.conn.RunInTransaction(ctx, beginReadOnlySQL, func() (err error) {
		t.columns, err = t.queryColumns(ctx)
		return err
	})
	if err != nil {
		t.Close()
		return nil, t.explainReadError(err)
	}
	return t, nil
}

// Close closes the connection. Methods that take no context still work afterwards.
func (t *Table) Close() { t.conn.Close(context.Background()) }

// explainReadError converts an error that occurred while reading the table to an error for the user.
func (t *Table) explainReadError(err error) error {
	const missingTable, writesInReadOnly = "42P01", "25006"
	switch pgErr, _ := errors.AsType[*pgconn.PgError](err); {
	case pgErr == nil:
	case pgErr.Code == missingTable && t.Query == "":
		return processor.Fatal("the database %s has no table or view %s: check the name, or add its schema, as in ?table=sales.orders",
			t.config.Database, t.Table)
	case pgErr.Code == writesInReadOnly:
		return processor.Fatal("read %s: %s", t.DisplayName(), pgErr.Message)
	}
	return ExplainError("read "+t.DisplayName(), err)
}

// resolveFromSQL sets t.fromSQL.
func (t *Table) resolveFromSQL(ctx context.Context) error {
	if t.Query != "" {
		t.fromSQL = "(" + t.Query + "\n) AS query" // the newline ends any comment at the end of the query
		return nil
	}
	name, err := ResolveTableName(ctx, t.conn, ParseTableName(t.Table))
	t.fromSQL = name.Sanitize()
	return err
}

// queryColumns asks the database for the table's columns, without reading a row.
func (t *Table) queryColumns(ctx context.Context) ([]*column, error) {
	described, err := t.conn.PgConn().Prepare(ctx, "", "SELECT * FROM "+t.fromSQL, nil)
	if err != nil {
		return nil, err
	}
	// Refuse a query with parameters. Its $1 would receive the value of one of the filters that are pushed down.
	if len(described.ParamOIDs) > 0 {
		return nil, processor.Fatal("%s has the parameter $1, which nothing sets: write its value into the query", t.DisplayName())
	}

	var types, modifiers, tables, numbers []int64
	var names []string
	for _, f := range described.Fields {
		types = append(types, int64(f.DataTypeOID))
		modifiers = append(modifiers, int64(f.TypeModifier))
		tables = append(tables, int64(f.TableOID))
		numbers = append(numbers, int64(f.TableAttributeNumber))
		names = append(names, f.Name)
	}

	// Look up each column's postgresType. For money, the query builds the modifier of a numeric with 19 digits.
	// PostgreSQL allows at most 6 array dimensions.
	rows, _ := t.conn.Query(ctx, `
		SELECT format_type(t.oid, modifier), CASE WHEN is_array THEN t.typelem ELSE t.oid END,
			CASE WHEN 'money'::regtype IN (t.oid, t.typelem) THEN (19 << 16) + scale(0::money::numeric) + 4 ELSE modifier END,
			CASE WHEN is_array THEN least(greatest(a.attndims, 1), 6) ELSE 0 END
		FROM unnest($1::bigint[], $2::int[], $3::bigint[], $4::int[]) WITH ORDINALITY f(type, modifier, relation, number, place)
		JOIN pg_type t ON t.oid = f.type::oid CROSS JOIN LATERAL (SELECT t.typoutput = 'array_out'::regproc) k(is_array)
		LEFT JOIN pg_attribute a ON a.attrelid = f.relation::oid AND a.attnum = f.number
		ORDER BY place`, types, modifiers, tables, numbers) // any error is reported by rows
	found, err := pgx.CollectRows(rows, pgx.RowToStructByPos[postgresType])
	if err != nil {
		return nil, err
	}
	if len(found) != len(names) || len(names) == 0 {
		return nil, processor.Fatal("%s has no columns", t.DisplayName())
	}

	columns := make([]*column, len(names))
	// Make the names distinct. In PostgreSQL, two names may differ only in case, and a query may repeat a name.
	for i, name := range textreader.DeduplicateNames(names) {
		columns[i] = newColumn(name, described.Fields[i].Name, found[i])
		if t.Query != "" {
			columns[i].nameInDatabase = "column " + strconv.Itoa(i+1)
		}
	}
	return columns, nil
}

// fromSQLWithAliases returns the SQL that follows FROM. In that relation, each column has the name in
// column.nameInDatabase.
func (t *Table) fromSQLWithAliases() string {
	if t.Query == "" {
		return t.fromSQL
	}
	names := make([]string, len(t.columns))
	for i, c := range t.columns {
		names[i] = quoteIdentifier(c.nameInDatabase)
	}
	return t.fromSQL + "(" + strings.Join(names, ", ") + ")"
}

// Columns returns the columns with DuckDB's types.
func (t *Table) Columns() []*workpb.Column {
	columns := make([]*workpb.Column, len(t.columns))
	for i, c := range t.columns {
		columns[i] = &workpb.Column{Name: c.name, Type: c.duckDBTypeWithDimensions()}
	}
	return columns
}

// ExplainTextFallback returns an explanation if the column with this index is read as text instead of its own type, and
// "" otherwise. The explanation is meant to follow the words "The column …".
func (t *Table) ExplainTextFallback(index int) string {
	switch c := t.columns[index]; {
	case c.typeMapping != &textFallbackMapping:
		return ""
	case c.ElementOID == numericOID:
		return fmt.Sprintf("has the type %s in PostgreSQL, which no DECIMAL holds, so it is read as text: to compute or sort with it, write CAST(%s AS DECIMAL(38, 10)%s)",
			c.Name, jobspec.QuoteIdentifierIfNeeded(c.name), strings.Repeat("[]", c.ArrayDimensions))
	default:
		return fmt.Sprintf("has the type %s in PostgreSQL, and is read, compared and sorted as text", c.Name)
	}
}

// DetectRowSecurity returns a warning if a row-level security policy applies to the table, and nil otherwise. With
// row_security off, PostgreSQL refuses to plan such a query. Unlike row_security_active, that also finds the tables
// behind a view or a query, and knows whose rights apply to them.
func (t *Table) DetectRowSecurity(ctx context.Context) (*pb.Note, error) {
	var plan string
	err := t.conn.RunInTransaction(ctx, beginReadOnlySQL, func() (err error) {
		if _, err := t.conn.Exec(ctx, "SET LOCAL row_security = off"); err != nil {
			return err
		}
		plan, err = t.runExplain(ctx, &selectStatement{}, "VERBOSE SELECT * FROM "+t.fromSQL)
		return err
	})

	switch refusal, isRefusal := errors.AsType[*pgconn.PgError](err); {
	// Test the routine, because a missing privilege has the same SQLSTATE.
	case isRefusal && refusal.Routine == "check_enable_rls":
		return note.RowSecurity.New("name", t.DisplayName(), "user", t.config.User, "reason", refusal.Message), nil
	// Ignore other refusals. The job may need only those columns that the user may read.
	case isRefusal:
		return nil, nil
	case err != nil:
		return nil, t.explainReadError(err)
	}
	return t.detectIndirectRowSecurity(ctx, plan)
}

// indirectRowSecuritySQL finds a table whose policy applies within a function or a materialized view that the plan $1
// names. PostgreSQL records no dependencies for most functions, so the query follows the names in the definitions'
// texts. A function's name counts only before a parenthesis.
const indirectRowSecuritySQL = `
	WITH RECURSIVE reached(definition, role, via) AS (
		SELECT $1::text COLLATE "C", (SELECT oid FROM pg_roles WHERE rolname = current_user), NULL::name
		WHERE EXISTS (SELECT FROM pg_class WHERE relrowsecurity)
		UNION
		SELECT used.definition COLLATE "C", used.role, coalesce(via, used.name)
		FROM reached, LATERAL (SELECT ARRAY(SELECT (regexp_matches(lower(replace(definition, '"', '')), '\w+\(?', 'g'))[1])) w(words),
		LATERAL (
			SELECT pg_get_viewdef(oid), relowner, relname FROM pg_class
			WHERE lower(relname) = ANY (words) AND (relkind = 'm' OR relkind = 'v' AND via IS NOT NULL)
			UNION ALL
			SELECT pg_get_functiondef(oid), CASE WHEN prosecdef THEN proowner ELSE reached.role END, proname FROM pg_proc
			WHERE lower(proname) || '(' = ANY (words) AND prokind = 'f' AND pronamespace <> 'pg_catalog'::regnamespace
		) used(definition, role, name))
	SELECT rolname, via, relname FROM reached JOIN pg_roles r ON r.oid = role, pg_class
	WHERE via IS NOT NULL AND relrowsecurity AND NOT (rolsuper OR rolbypassrls) AND (relforcerowsecurity OR NOT pg_has_role(role, relowner, 'USAGE'))
		AND lower(relname) = ANY (regexp_split_to_array(lower(definition), '\W+'))
	LIMIT 1`

// detectIndirectRowSecurity is like DetectRowSecurity, for the tables that a plan doesn't show.
func (t *Table) detectIndirectRowSecurity(ctx context.Context, plan string) (*pb.Note, error) {
	var user, via, table string
	// The query's cost is overestimated, so compiling it would take longer than running it.
	err := t.conn.RunInTransaction(ctx, beginReadOnlySQL, func() error {
		if _, err := t.conn.Exec(ctx, "SET LOCAL jit = off"); err != nil {
			return err
		}
		return t.conn.QueryRow(ctx, indirectRowSecuritySQL, plan).Scan(&user, &via, &table)
	})
	switch _, isRefusal := errors.AsType[*pgconn.PgError](err); {
	// Ignore a refusal, as from another database that speaks PostgreSQL's protocol.
	case isRefusal, errors.Is(err, pgx.ErrNoRows):
		return nil, nil
	case err != nil:
		return nil, t.explainReadError(err)
	}
	return note.RowSecurity.New("name", t.DisplayName(), "user", user, "reason", fmt.Sprintf("%q uses the table %q", via, table)), nil
}

// planSizeEstimatePattern matches the estimate in the first line of a plan.
var planSizeEstimatePattern = regexp.MustCompile(`rows=(\d+) width=(\d+)`)

// EstimateBytes returns the database's estimate of the total size of the table's values, or 0 if there is no
// estimate.
func (t *Table) EstimateBytes(ctx context.Context) int64 {
	const maxEstimate = 1 << 50
	// Ignore errors. If an error matters for the job, it will occur again when the table is read.
	plan, _ := t.runExplain(ctx, &selectStatement{}, "SELECT * FROM "+t.fromSQL)
	found := planSizeEstimatePattern.FindStringSubmatch(plan)
	if found == nil {
		return 0
	}
	rows, _ := strconv.ParseFloat(found[1], 64)
	width, _ := strconv.ParseFloat(found[2], 64)
	return int64(min(rows*width, maxEstimate))
}

// runExplain returns the database's plan for a query with a statement's parameters.
func (t *Table) runExplain(ctx context.Context, s *selectStatement, query string) (plan string, _ error) {
	result := t.conn.PgConn().ExecParams(ctx, "EXPLAIN "+query, s.parameterValues, s.parameterTypeOIDs, nil, nil).Read()
	for _, row := range result.Rows {
		if len(row) > 0 {
			plan += string(row[0]) + "\n"
		}
	}
	return plan, result.Err
}
