// Package sqlsecret finds credentials in a job's queries, so that the job is refused before it is stored. It
// searches the whole text, because comments and invalid SQL are stored too. It only guards against accidents, and
// recognizes only the usual ways to write credentials in DuckDB.
package sqlsecret

import (
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"sync"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// UseEnvironmentAdvice is the advice for a statement that configures a bucket.
const UseEnvironmentAdvice = "remove it, since a bucket's settings come from the environment; for S3, set AWS_PROFILE, " +
	"or AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL (see docs/guides/locations.md)"

const (
	databasePasswordAdvice = "a query can't open a database, so export its tables as Parquet; " +
		"for PostgreSQL, write 'postgres://user@host/database?table=name' after FROM or --output, and set PGPASSWORD"
	urlCredentialsAdvice = "remove them, since they come from the environment, or pipe the file in, as in curl URL | millrace run … -; " +
		"if the URL is only data, split it, as in 'https:' || '//…'"
)

// Building blocks for the regular expressions that find secrets. They expect text in lower case.
const (
	// databaseConnectionPattern matches the start of a statement or call that opens a database. The match may end
	// anywhere inside the first string literal.
	databaseConnectionPattern = `(attach\s+((or|replace|database|if|not|exists)\s+)*|(postgres|mysql)_\w+\s*\(\s*)(e?'|\$\$)[^']*`
	// urlPasswordPattern matches user:password@ in a URL. A secret key may contain a slash, but digits followed by a slash
	// are taken for a port.
	urlPasswordPattern = `://[\w.~-][\w.~%-]*:(\d+|\d*[^\s'"/\d][^\s'"]*)@\w`
	// parameterValuePattern matches the first character of a parameter's real value. It doesn't match a wildcard or a
	// placeholder.
	parameterValuePattern = `([\w+/-]|%[0-9a-f]{2})`
)

// secretSyntax is one way to write a secret.
type secretSyntax struct {
	description, advice string
	pattern             *regexp.Regexp
}

var secretSyntaxes = sync.OnceValue(func() []secretSyntax {
	parameter := `(` + strings.Join(location.SecretParameters, "|") + `|s3_secret_access_key|s3_session_token)=`
	return []secretSyntax{
		// CREATE SECRET s (TYPE s3, …)
		{"CREATE SECRET", UseEnvironmentAdvice,
			regexp.MustCompile(`create\s+((or|replace|persistent|temporary)\s+)*secret\b([\w\s]|"[^"]*")*\(\s*\w+[\s']`)},
		// SET s3_secret_access_key = …
		{"a bucket's key", UseEnvironmentAdvice,
			regexp.MustCompile(`(set|pragma)\s+(\w+\s+)?"?(s3_secret_access_key|s3_session_token|azure_storage_connection_string)\b`)},
		// ATTACH 'host=db password=…', or postgres_scan('…')
		{"a database's password", databasePasswordAdvice,
			regexp.MustCompile(databaseConnectionPattern + `((password|passwd|pwd|token)\s*=|` + urlPasswordPattern + `|'[^;]*\bencryption_key\b)`)},
		// postgres://user:…@host
		{"a database's password", "remove it, and set PGPASSWORD or use ~/.pgpass",
			regexp.MustCompile(`postgres(ql)?(` + urlPasswordPattern + `|://[^\s']*[?&]password=)`)},
		// Any other URL with a password, or with a signature or token as a parameter.
		{"a URL with credentials", urlCredentialsAdvice,
			regexp.MustCompile(urlPasswordPattern + `|://[^\s']*[?&;]` + parameter + parameterValuePattern)},
	}
})

// Check returns a fault for each query that contains a secret, and for each such parameter. The faults never quote
// the text, so they don't reveal the secret.
func Check(spec *pb.JobSpec) jobspec.Faults {
	faults := checkStages("stages", spec.GetStages())
	for _, name := range slices.Sorted(maps.Keys(spec.GetParams())) {
		for _, f := range checkQuery("params."+name, spec.GetParams()[name]) {
			f.Meant = "parameters are shown and kept, so pass a secret in the environment, or to a program or function with --env"
			faults = append(faults, f)
		}
	}
	return faults
}

func checkStages(stagesPath string, stages []*pb.Stage) (faults jobspec.Faults) {
	for i, stage := range stages {
		at := fmt.Sprintf("%s[%d]", stagesPath, i)
		faults = append(faults, checkQuery(at+".sql", stage.GetSql())...)
		faults = append(faults, checkStages(at+".repeat.stages", stage.GetRepeat().GetStages())...)
		faults = append(faults, checkQuery(at+".repeat.until", stage.GetRepeat().GetUntil())...)
	}
	return faults
}

// checkQuery returns a fault for the first of secretSyntaxes that matches a query. They are ordered from specific to
// general, so that the fault has the most useful advice.
func checkQuery(field, query string) jobspec.Faults {
	if query == "" {
		return nil
	}

	query = strings.ToLower(query)
	for _, syntax := range secretSyntaxes() {
		if found := syntax.pattern.FindStringIndex(query); found != nil {
			line := 1 + strings.Count(query[:found[0]], "\n")
			problem := fmt.Sprintf("has %s in line %d, which would be stored with the job", syntax.description, line)
			return jobspec.Faults{{Path: field, Problem: problem, Meant: syntax.advice}}
		}
	}
	return nil
}
