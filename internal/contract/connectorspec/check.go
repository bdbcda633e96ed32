package connectorspec

import (
	"net/url"
	"regexp"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/base/location"
)

// Checker is how a connector reports the validation errors that it finds in a job.
type Checker struct {
	// AddError reports an error. The three arguments form a message such as "sink.url names no table: add ?table=NAME".
	// The path names a field as in a job file. None of them may quote a URL, which may hold a password.
	AddError func(path, problem, advice string)
}

// FieldPresence records whether a field is set.
type FieldPresence struct {
	Path  string
	IsSet bool
}

// NewFieldPresence returns the FieldPresence of the field with the given path.
func NewFieldPresence(field string, set bool) FieldPresence { return FieldPresence{field, set} }

// CheckMutuallyExclusive reports an error if more than one of the fields is set.
func (c Checker) CheckMutuallyExclusive(advice string, fields ...FieldPresence) {
	var setPaths []string
	for _, field := range fields {
		if field.IsSet {
			setPaths = append(setPaths, field.Path)
		}
	}
	if len(setPaths) > 1 {
		c.AddError(setPaths[0], "and "+strings.Join(setPaths[1:], " and ")+" are given", advice)
	}
}

// PasswordInURLProblem describes the error in a URL for which HasPassword is true.
const PasswordInURLProblem = "has a password, which would be stored with the job"

// These patterns match the places where a URL may contain a password. userInfoPasswordPattern matches even if the
// password has an unescaped / or ?.
var (
	userInfoPasswordPattern   = regexp.MustCompile(`^\w+://([^/?]*:[^/?]*|[^@:]*:.*)@`)
	passwordAssignmentPattern = regexp.MustCompile(`(?i)password\s*=`)
	passwordNamePattern       = regexp.MustCompile(`^[\w.]*password$`)
)

// HasPassword reports whether a URL has a password or a token.
func HasPassword(text string) bool {
	isSecret := func(parameter string) bool {
		return hasSecretName(parameter) || passwordAssignmentPattern.MatchString(UnescapeIfValid(parameter))
	}
	parameters := strings.Split(strings.Replace(text, "?", "&", 1), "&")
	return userInfoPasswordPattern.MatchString(text) || slices.ContainsFunc(parameters, isSecret)
}

// InputHasPassword is like HasPassword, but allows the SQL of a "query" parameter, which only an input has.
func InputHasPassword(text string) bool {
	before, _ := CutSQLQuery(text)
	// Also search the query, because a parameter after the query is parsed as a part of it.
	return HasPassword(before) || slices.ContainsFunc(strings.Split(text[len(before):], "&"), hasSecretName)
}

// hasSecretName reports whether a URL's parameter, written as name=value, is a password or a token.
func hasSecretName(parameter string) bool {
	name, _, hasValue := strings.Cut(parameter, "=")
	name = strings.ToLower(UnescapeIfValid(name))
	return hasValue && (passwordNamePattern.MatchString(name) || slices.Contains(location.SecretParameters, name))
}

// UnescapeIfValid decodes a part of a URL. It returns a malformed part unchanged.
func UnescapeIfValid(part string) string {
	if text, err := url.PathUnescape(part); err == nil {
		return text
	}
	return part
}

var sqlQueryParamPattern = regexp.MustCompile(`[?&]query=`)

// CutSQLQuery splits the "query" parameter off a URL. The parameter's value is the whole rest of the URL, because SQL
// may contain any character. A query that contains a space is not percent-decoded, so that LIKE '%ab' keeps its
// meaning.
func CutSQLQuery(text string) (before, query string) {
	address, _, _ := strings.Cut(text, "?")
	parameters := text[len(address):]
	at := sqlQueryParamPattern.FindStringIndex(parameters)
	if at == nil {
		return text, ""
	}

	query = parameters[at[1]:]
	if decoded, err := url.QueryUnescape(query); err == nil && !strings.ContainsAny(query, " \t\n") {
		query = decoded
	}
	return address + parameters[:at[0]], strings.TrimRight(query, "; \t\r\n")
}
