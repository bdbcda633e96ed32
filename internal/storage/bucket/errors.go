package bucket

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"net/http"
	"net/url"
	"regexp"
	"strings"
	"unicode"

	"github.com/millrace/millrace/internal/base/location"
)

// class says why a request failed.
type class int

const (
	refused     class = iota // a retry would fail, too
	transient                // the request may have taken effect, and can be retried
	unreachable              // no connection was made
	missing                  // no object has the key
	changed                  // the object has another version than expected, or unexpectedly exists
	pastEnd                  // the range starts after the object's end
	badSetup                 // see ErrSetup
	noBucket
	wrongRegion
	denied
	badCredentials // the credentials are wrong, or have expired
	noCredentials  // an unsigned request was denied
)

// failure describes a failed request in a form that is the same for all cloud providers.
type failure struct {
	class class
	text  string
	kind  error // if set, overrides the Error.Kind that the class implies
}

func (f *failure) Error() string { return f.text }

// codeClasses maps a server's error code to its class. It lists only the codes that are more specific than their
// HTTP status.
var codeClasses = map[string]class{
	// S3
	"NoSuchBucket":                       noBucket,
	"NoSuchKey":                          missing,
	"NoSuchUpload":                       refused,
	"PreconditionFailed":                 changed,
	"InvalidRange":                       pastEnd,
	"AccessDenied":                       denied,
	"ConditionalRequestConflict":         transient,
	"IncompleteBody":                     transient,
	"InternalError":                      transient,
	"OperationAborted":                   transient,
	"RequestTimeout":                     transient,
	"ServiceUnavailable":                 transient,
	"SlowDown":                           transient,
	"RequestTimeTooSkewed":               badSetup,
	"InvalidObjectState":                 refused,
	"AuthorizationHeaderMalformed":       wrongRegion,
	"IllegalLocationConstraintException": wrongRegion,
	"InvalidRegion":                      wrongRegion,
	"PermanentRedirect":                  wrongRegion,
	"ExpiredToken":                       badCredentials,
	"InvalidAccessKeyId":                 badCredentials,
	"InvalidToken":                       badCredentials,
	"InvalidTokenId":                     badCredentials,
	"SignatureDoesNotMatch":              badCredentials,
	"TokenRefreshRequired":               badCredentials,
	// Azure
	"ContainerNotFound":        noBucket,
	"BlobAlreadyExists":        changed,
	"PendingCopyOperation":     transient,
	"AuthenticationFailed":     badCredentials,
	"PublicAccessNotPermitted": denied,
	"ResourceNotFound":         denied, // a private container's answer to an unsigned request
}

var statusClasses = map[int]class{
	http.StatusUnauthorized:                 badCredentials,
	http.StatusForbidden:                    denied,
	http.StatusNotFound:                     missing,
	http.StatusRequestTimeout:               transient,
	http.StatusPreconditionFailed:           changed,
	http.StatusRequestedRangeNotSatisfiable: pastEnd,
	http.StatusTooManyRequests:              transient,
	http.StatusNotImplemented:               refused,
}

// responseFailure interprets an error response. The code and the message may be empty.
func responseFailure(status int, code, message string) *failure {
	c, known := codeClasses[code]
	if !known {
		c, known = statusClasses[status]
	}
	if !known && status >= http.StatusInternalServerError {
		c = transient
	}
	text := fmt.Sprintf("%d %.60s", status, cmp.Or(code, http.StatusText(status)))
	if message != "" {
		text += fmt.Sprintf(": %.400s", strings.TrimSuffix(message, "."))
	}
	return &failure{class: c, text: text}
}

// classify converts a client's error to a failure. It treats an unknown error as a broken connection.
func classify(err error) *failure {
	if f, ok := errors.AsType[*failure](err); ok {
		return f
	}
	if request, ok := errors.AsType[*url.Error](err); ok {
		err = request.Err // drop the URL, which may hold a signature
	}
	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return &failure{class: badSetup, text: err.Error() + ": check the address, or set SSL_CERT_FILE to the certificate of the server's authority"}
	}
	if errors.Is(err, http.ErrSchemeMismatch) {
		return &failure{class: badSetup, text: "the server doesn't use TLS: begin its address with http://"}
	}
	// Match the error's text, because net/http has no error type for this case.
	if strings.HasPrefix(err.Error(), "failed to parse Location header") {
		return &failure{class: refused, text: "the server redirects to an invalid URL"}
	}
	if op, ok := errors.AsType[*net.OpError](err); ok && (op.Op == "dial" || op.Op == "proxyconnect") {
		return &failure{class: unreachable, text: err.Error()}
	}
	return &failure{class: transient, text: err.Error()}
}

// is reports whether a client's error belongs to the class c.
func is(err error, c class) bool { return err != nil && classify(err).class == c }

// report turns a failure into the error that callers see, and adds advice on how to fix it.
func (s *server) report(key string, f *failure) error {
	kind := ErrRefused
	text := f.text
	advice := services[s.location.Scheme]
	switch f.class {
	case transient, unreachable:
		kind = ErrUnavailable
	case missing:
		kind = fs.ErrNotExist
		text = "no such object"
	case changed:
		kind = ErrChanged
		text = "the object has changed while it was in use: run the job again"
	case badSetup:
		kind = ErrSetup
	case noBucket:
		kind = ErrSetup
		text = "the bucket doesn't exist: check its name and the endpoint, or create it"
	case wrongRegion:
		kind = ErrSetup
		text = "the bucket is in another region (" + text + "): set AWS_REGION, or add ?region=NAME to the data root or store"
	case denied:
		kind = fs.ErrPermission
		text = "access is denied (" + text + "): the credentials need " + advice.permissions
	case badCredentials:
		kind = fs.ErrPermission
		text = "the credentials are invalid or have expired (" + text + "): " + advice.login
	case noCredentials:
		kind = fs.ErrPermission
		text = "access is denied (" + text + "), and no credentials were found: " + advice.login
	}
	// Clean removes the trailing slash that a listing adds to the path that the user gave.
	where := location.Clean(s.location.WithKey(key))
	return &Error{Location: location.WithoutQuery(where), Kind: cmp.Or(f.kind, kind), Text: redact(text)}
}

// urlQuery matches the query string of a URL within a text. Its group captures the character before the question
// mark.
var urlQuery = regexp.MustCompile(`(\S)\?[^\s"]+`)

// redact turns a message from a server or a library into one printable line. It removes the queries of URLs, which
// may hold signatures.
func redact(text string) string {
	words := strings.FieldsFunc(text, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) })
	return urlQuery.ReplaceAllString(strings.Join(words, " "), "$1")
}

// loginFailure interprets the error response to a request for a token.
func loginFailure(status int, code string) *failure {
	f := responseFailure(status, code, "no token was issued")
	if f.class != transient {
		f.class = badCredentials
	}
	return f
}
