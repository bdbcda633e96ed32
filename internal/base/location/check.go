package location

import (
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"
	"unicode"
)

// A job's URLs are stored in the coordinator's log and shown in messages, so they must not contain credentials. They
// must also mean the same to every server, because access checks compare them with the folders that a job may use. This
// file rejects URLs that break these rules, and advises users who have written a URL in another tool's syntax.

// schemeAliases maps the URL schemes that other tools use to Millrace's schemes.
var schemeAliases = map[string]string{
	"s3a": S3, "s3n": S3, "r2": S3, "gcs": Google,
	"azure": Azure, "azblob": Azure, "abfs": Azure, "abfss": Azure, "wasb": Azure, "wasbs": Azure,
}

// SecretParameters are the lowercase names of the query parameters that usually hold a URL's signature or
// credentials.
var SecretParameters = []string{
	"x-amz-signature", "x-amz-security-token", "x-goog-signature", "signature", "sig",
	"token", "access_token", "api_key", "apikey", "password",
}

// bucketConfigParameters are the query parameters that configure access to a bucket. An operator's URLs may have them,
// but a job's URLs may not.
var bucketConfigParameters = []string{"endpoint", "region", "profile", "account"}

// Check returns an error if a URL is not allowed in a job. Local paths always pass. The error says what to do, and
// doesn't quote the URL; use Redacted to show the URL safely.
func Check(path string) error {
	l := Parse(path)
	if l.Scheme == "" {
		return nil
	}
	if err := checkScheme(l.Scheme); err != nil {
		return err
	}

	switch {
	case hasUserInfo(l) || hasAnyQueryParameter(path, SecretParameters):
		if l.IsWeb() {
			return errors.New("a job can't hold credentials, and this URL contains some: pipe the file in, as in curl URL | millrace run … -")
		}
		return errors.New("a job can't hold credentials: remove them from the URL; they come from the environment")
	case !l.IsWeb() && (hasAnyQueryParameter(path, bucketConfigParameters) || strings.Contains(path, "?s3_")):
		return errors.New("a job can't hold a bucket's settings: set them in the environment, as with AWS_ENDPOINT_URL, or in the workers' --data-root")
	case l.Bucket == "":
		return errors.New("a name is missing after ://")
	case !l.hasValidBucket():
		return errors.New("the name after :// may have only letters, digits, dots, dashes and underscores")
	case l.HasDotSegments():
		return errors.New("the URL's path contains `.` or `..`, which servers interpret differently: give the URL without them")
	}
	return nil
}

// TopicJoinAdvice is the advice for a query that joins two streams, which is not supported. It ends with a query, on a
// line of its own.
const TopicJoinAdvice = "to join two topics one to one, read both as kafka://BROKER/orders,pays, and pair the records that are less than 10 s apart:\n" +
	"    SELECT id, max(price), max(paid), session_start(INTERVAL '10 s', ts) AS w FROM input GROUP BY id, w HAVING count(price) > 0 AND count(paid) > 0"

// checkScheme accepts the schemes in Schemes. For any other scheme, the error suggests what to write instead.
func checkScheme(scheme string) error {
	lower := strings.ToLower(scheme)
	switch {
	case slices.Contains(Schemes, scheme):
		return nil
	case slices.Contains(Schemes, lower):
		return fmt.Errorf("write %s:// in lower case", lower)
	case schemeAliases[lower] != "":
		return fmt.Errorf("write %s://BUCKET/PATH in place of %s://", schemeAliases[lower], scheme)
	case strings.Contains(lower, "postgres"):
		return errors.New("a table in PostgreSQL is written as postgres://user@host/database?table=name, and can be an input, a joined table or the output")
	case strings.HasPrefix(lower, "sqlite"), strings.HasPrefix(lower, "mysql"):
		return fmt.Errorf("%s:// is not supported: to read it, use the recipe for Python in docs/guides/sources.md#sqlite-and-mysql", scheme)
	case lower == "kafka":
		return errors.New("a topic can only be a job's input or output, and can't be joined: save it to a folder with a second job, " +
			"as in millrace run --incremental 'FROM input' kafka://BROKER/TOPIC -o saved/, and join that folder; or " + TopicJoinAdvice)
	case lower == "iceberg":
		return errors.New("iceberg:// names a table in a catalog, which can be an input, a joined table or the output")
	case lower == "file":
		return errors.New("give the path without file://")
	}
	return fmt.Errorf("%s:// is not supported: use a path, s3://, gs://, az:// or https://", scheme)
}

// hasValidBucket reports whether the name of the bucket or host contains only permitted characters.
func (l Location) hasValidBucket() bool {
	punctuation := ".-_"
	if l.IsWeb() {
		punctuation += ":[]" // allow a port and an IPv6 address
	}
	return !strings.ContainsFunc(l.Bucket, func(c rune) bool {
		return !unicode.IsLetter(c) && !unicode.IsDigit(c) && !strings.ContainsRune(punctuation, c)
	})
}

// hasUserInfo reports whether a URL has user:password@ before its host. It also looks for the @ in l.Key, because the
// password may be a secret key that contains a slash. For example, s3://id:ab/cd@logs is parsed as the bucket "id:ab"
// and the key "cd@logs". What follows the colon is not a port number, so it must be a password.
func hasUserInfo(l Location) bool {
	// Skip an IPv6 address in brackets, whose colons mean something else.
	_, afterColon, _ := strings.Cut(l.Bucket[strings.LastIndexByte(l.Bucket, ']')+1:], ":")
	isPort := strings.Trim(afterColon, "0123456789") == ""
	return strings.Contains(l.Bucket, "@") || !isPort && strings.Contains(l.Key, "@")
}

// hasAnyQueryParameter reports whether a URL's query sets one of the parameters, whose names must be in lower case.
func hasAnyQueryParameter(path string, names []string) bool {
	_, query, _ := strings.Cut(path, "?")
	for pair := range strings.SplitSeq(query, "&") {
		if name, _, ok := strings.Cut(pair, "="); ok && slices.Contains(names, strings.ToLower(name)) {
			return true
		}
	}
	return false
}

// Redacted returns a location without the parts of a URL that may be secret: its user and its parameters.
func Redacted(path string) string {
	if !IsURL(path) {
		return path
	}

	// This is a JDBC URL. Hide all of it, because each driver puts the password in a different place.
	if scheme := Parse(path).Scheme; strings.Contains(scheme, ":") {
		return scheme + "://…"
	}

	if before, query, _ := strings.Cut(path, "?"); strings.Contains(query, "=") {
		path = before
	}
	if l := Parse(path); hasUserInfo(l) {
		return l.Scheme + "://" + path[strings.LastIndexByte(path, '@')+1:]
	}
	return path
}

// NormalizedSegments splits a URL's key into path elements in the way that the most lenient server would, for use in
// access checks. Servers and proxies may merge slashes, treat a backslash as a slash, and decode a web address more
// than once.
func (l Location) NormalizedSegments() []string {
	key := l.Key
	if l.IsWeb() {
		key, _, _ = strings.Cut(key, "?")
		key = percentDecodeRepeatedly(key)
	}
	return strings.FieldsFunc(key, func(c rune) bool { return c == '/' || c == '\\' })
}

// percentDecodeRepeatedly decodes percent escapes repeatedly, so that %252e becomes a dot. It keeps invalid escapes.
func percentDecodeRepeatedly(text string) string {
	var decoded []byte
	for i := range len(text) {
		decoded = append(decoded, text[i])
		// Decoding an escape at the end may complete another one, so look at the last three bytes again.
		for at := len(decoded) - 3; at >= 0 && decoded[at] == '%'; at = len(decoded) - 3 {
			c, err := url.PathUnescape(string(decoded[at:]))
			if err != nil {
				break
			}
			decoded = append(decoded[:at], c...)
		}
	}
	return string(decoded)
}

// HasDotSegments reports whether a server may interpret one of a URL's path elements as `.` or `..`.
func (l Location) HasDotSegments() bool {
	return slices.ContainsFunc(l.NormalizedSegments(), func(name string) bool {
		// Some web servers ignore the rest of a segment after these characters, so that "..;x" means "..".
		if end := strings.IndexAny(name, ";#?\x00"); end >= 0 && l.IsWeb() {
			name = name[:end]
		}
		name = strings.TrimSpace(name)
		return name == "." || name == ".."
	})
}
