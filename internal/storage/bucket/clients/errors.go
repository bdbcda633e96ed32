package clients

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
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Errors are translated in two steps. First, classifyResponse and classifyError reduce the many errors of servers and
// libraries to a requestFailure, whose class determines whether the request is retried. When the retries are over,
// toPublicError converts the failure to an *Error with advice for the user, and removes anything that may be secret.

// failureClass says why a request failed.
type failureClass int

const (
	classRefused       failureClass = iota // a retry would fail, too
	classTransient                         // the request may have taken effect, and can be retried
	classUnreachable                       // no connection was made
	classObjectMissing                     // no object has the key
	classObjectChanged                     // the object has another version than expected, or unexpectedly exists
	classRangePastEnd                      // the range starts after the object's end
	classBadSetup                          // see ErrSetup
	classBucketMissing
	classWrongRegion
	classAccessDenied
	classBadCredentials // the credentials are wrong, or have expired
	classNoCredentials  // an unsigned request was denied
)

// requestFailure describes a failed request in a form that is the same for all cloud providers.
type requestFailure struct {
	class        failureClass
	message      string
	kindOverride error // if set, overrides the Error.Kind that the class implies
}

func (f *requestFailure) Error() string { return f.message }

// classByErrorCode maps a server's error code to its class. It lists only the codes that are more specific than their
// HTTP status.
var classByErrorCode = map[string]failureClass{
	// S3
	"NoSuchBucket":                       classBucketMissing,
	"NoSuchKey":                          classObjectMissing,
	"NoSuchUpload":                       classRefused,
	"PreconditionFailed":                 classObjectChanged,
	"InvalidRange":                       classRangePastEnd,
	"AccessDenied":                       classAccessDenied,
	"BadDigest":                          classTransient, // the body was damaged on its way
	"ConditionalRequestConflict":         classTransient,
	"IncompleteBody":                     classTransient,
	"InternalError":                      classTransient,
	"OperationAborted":                   classTransient,
	"RequestTimeout":                     classTransient,
	"ServiceUnavailable":                 classTransient,
	"SlowDown":                           classTransient,
	"RequestTimeTooSkewed":               classBadSetup,
	"InvalidObjectState":                 classRefused,
	"AuthorizationHeaderMalformed":       classWrongRegion,
	"IllegalLocationConstraintException": classWrongRegion,
	"InvalidRegion":                      classWrongRegion,
	"PermanentRedirect":                  classWrongRegion,
	"ExpiredToken":                       classBadCredentials,
	"InvalidAccessKeyId":                 classBadCredentials,
	"InvalidToken":                       classBadCredentials,
	"InvalidTokenId":                     classBadCredentials,
	"SignatureDoesNotMatch":              classBadCredentials,
	"TokenRefreshRequired":               classBadCredentials,
	// Azure
	"ContainerNotFound":        classBucketMissing,
	"BlobAlreadyExists":        classObjectChanged,
	"PendingCopyOperation":     classTransient,
	"AuthenticationFailed":     classBadCredentials,
	"PublicAccessNotPermitted": classAccessDenied,
	"ResourceNotFound":         classAccessDenied, // a private container's response to an unsigned request
}

var classByHTTPStatus = map[int]failureClass{
	http.StatusUnauthorized:                 classBadCredentials,
	http.StatusForbidden:                    classAccessDenied,
	http.StatusNotFound:                     classObjectMissing,
	http.StatusRequestTimeout:               classTransient,
	http.StatusPreconditionFailed:           classObjectChanged,
	http.StatusRequestedRangeNotSatisfiable: classRangePastEnd,
	http.StatusTooManyRequests:              classTransient,
	http.StatusNotImplemented:               classRefused,
}

// classifyResponse interprets an error response. The code and the message may be empty.
func classifyResponse(status int, code, message string) *requestFailure {
	c, known := classByErrorCode[code]
	if !known {
		c, known = classByHTTPStatus[status]
	}
	if !known && status >= http.StatusInternalServerError {
		c = classTransient
	}

	text := fmt.Sprintf("%d %.60s", status, cmp.Or(code, http.StatusText(status)))
	if message != "" {
		text += fmt.Sprintf(": %.400s", strings.TrimSuffix(message, "."))
	}
	return &requestFailure{class: c, message: text}
}

// classifyError converts a client's error to a failure. It treats an unknown error as a broken connection.
func classifyError(err error) *requestFailure {
	if f, ok := errors.AsType[*requestFailure](err); ok {
		return f
	}
	if request, ok := errors.AsType[*url.Error](err); ok {
		err = request.Err // drop the URL, which may hold a signature
	}
	if _, ok := errors.AsType[*tls.CertificateVerificationError](err); ok {
		return &requestFailure{class: classBadSetup, message: err.Error() + ": check the address, or set SSL_CERT_FILE to the certificate of the server's authority"}
	}
	if errors.Is(err, http.ErrSchemeMismatch) {
		return &requestFailure{class: classBadSetup, message: "the server doesn't use TLS: begin its address with http://"}
	}
	// Match the error's text, because net/http has no error type for this case.
	if strings.HasPrefix(err.Error(), "failed to parse Location header") {
		return &requestFailure{class: classRefused, message: "the server redirects to an invalid URL"}
	}
	if op, ok := errors.AsType[*net.OpError](err); ok && (op.Op == "dial" || op.Op == "proxyconnect") {
		return &requestFailure{class: classUnreachable, message: err.Error()}
	}
	return &requestFailure{class: classTransient, message: err.Error()}
}

// hasClass reports whether a client's error belongs to the class c.
func hasClass(err error, c failureClass) bool { return err != nil && classifyError(err).class == c }

// toPublicError turns a failure into the error that callers see, and adds advice on how to fix it.
func (s *serverState) toPublicError(key string, f *requestFailure) error {
	kind := bucket.ErrRefused
	text := f.message
	advice := providersByScheme[s.location.Scheme]
	switch f.class {
	case classTransient, classUnreachable:
		kind = bucket.ErrUnavailable
	case classObjectMissing:
		kind = fs.ErrNotExist
		text = "no such object"
	case classObjectChanged:
		kind = bucket.ErrChanged
		text = "the object has changed while it was in use: run the job again"
	case classBadSetup:
		kind = bucket.ErrSetup
	case classBucketMissing:
		kind = bucket.ErrSetup
		text = "the bucket doesn't exist: check its name and the endpoint, or create it"
	case classWrongRegion:
		kind = bucket.ErrSetup
		text = "the bucket is in another region (" + text + "): set AWS_REGION, or add ?region=NAME to the data root or store"
	case classAccessDenied:
		kind = fs.ErrPermission
		text = "access is denied (" + text + "): the credentials need " + advice.permissionsAdvice
	case classBadCredentials:
		kind = fs.ErrPermission
		text = "the credentials are invalid or have expired (" + text + "): " + advice.loginAdvice
	case classNoCredentials:
		kind = fs.ErrPermission
		text = "access is denied (" + text + "), and no credentials were found: " + advice.loginAdvice
	}

	// Clean removes the trailing slash that a listing adds to the path that the user gave.
	where := location.Clean(s.location.WithKey(key))
	return &bucket.Error{Location: location.WithoutQuery(where), Kind: cmp.Or(f.kindOverride, kind), Message: sanitizeMessage(text)}
}

// urlQueryPattern matches the query string of a URL within a text. Its group captures the character before the question
// mark.
var urlQueryPattern = regexp.MustCompile(`(\S)\?[^\s"]+`)

// sanitizeMessage turns a message from a server or a library into one printable line. It removes the queries of URLs,
// which may hold signatures.
func sanitizeMessage(text string) string {
	words := strings.FieldsFunc(text, func(r rune) bool { return r == ' ' || !unicode.IsPrint(r) })
	return urlQueryPattern.ReplaceAllString(strings.Join(words, " "), "$1")
}

// classifyLoginResponse interprets the error response to a request for a token.
func classifyLoginResponse(status int, code string) *requestFailure {
	f := classifyResponse(status, code, "no token was issued")
	if f.class != classTransient {
		f.class = classBadCredentials
	}
	return f
}
