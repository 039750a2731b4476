package distrilock

import (
	"regexp"
	"strconv"
	"strings"
)

// Users put a key where its file's path belongs, or a password into an address. These rules keep such values
// out of errors, and client/protocol/secrets.ts explains them.

const notShown = "(not shown, because it may be a secret)"

var (
	pathCharacters = regexp.MustCompile(`^(?:[A-Za-z]:[\\/])?[\pL\pN_ .\\/~@-]+$`)
	pathShape      = regexp.MustCompile(`^(?:[A-Za-z]:|~|\.\.?)?[\\/]|\.(?:pem|crt|cer|key|keys|json|txt|conf)$`)
	randomPart     = regexp.MustCompile(`dlk_|[A-Za-z0-9]{24}`)
	base64Text     = regexp.MustCompile(`^[A-Za-z0-9/]*[A-Za-z0-9][A-Z][A-Za-z0-9/]*$`)
	plainAddress   = regexp.MustCompile(`(?i)^(?:[a-z]+://)?[\w.\[-]*(?::[\d\]]{0,6})*/?$`)
	// A generated access key is also a valid host name, which would go to DNS and into every error.
	generatedKey = regexp.MustCompile(`^dlk_[\w-]{43}$`)
)

const maxShownPathBytes = 1024

// isPlainPath reports whether the value of a setting is plainly a path, so that a message may repeat it.
func isPlainPath(value string) bool {
	return len(value) <= maxShownPathBytes && pathCharacters.MatchString(value) && pathShape.MatchString(value) &&
		!randomPart.MatchString(value) && !base64Text.MatchString(value)
}

// shownAddress returns an invalid server address, as a message may show it.
func shownAddress(value string) string {
	if plainAddress.MatchString(value) && !randomPart.MatchString(value) {
		return strconv.Quote(value)
	}
	return notShown
}

const mask = "***"

var (
	urlsInText  = regexp.MustCompile("://[^\\s\"<>`]*")
	hostAndPort = regexp.MustCompile(`^\[|^[^:]*:\d+(?:,|$)`)
	secretParam = regexp.MustCompile(
		`(?i)([?&;#][\w.-]*(?:pass(?:word|wd|phrase)?|pwd|secret|token|key|auth|sig(?:nature)?|credentials?)=)[^?&;#]*`)
)

const (
	assignedName = `(?:password|passwd|pwd|secret|token|api[_-]?key)=`
	quotedValue  = `"(?:[^"\\\n]|\\.)*"?|'(?:[^'\\\n]|\\.)*'?|\\"[^"\n]*"?|\{[^}\n]*\}?`
)

var (
	mysqlPassword    = regexp.MustCompile(`:[^\s"]*(@(?:tcp[46]?|unix)\()`)
	prefixedSecret   = regexp.MustCompile(`(?i)(\bbearer +|dlk_)[\w.~+/=-]*[\w~+/=-]`)
	secretAssignment = regexp.MustCompile(`(?i)[?&#][\w.-]*` + assignedName + `(?:` + quotedValue + `|[^\s;"'&#]+)|` +
		assignedName + `(?:` + quotedValue + `|[^\s;"']+)`)
	fencingToken = regexp.MustCompile(`(?i)^[?&#]?[\w.-]*token=\d+[.,:)\]}]*$`)
)

// maskCredentials masks the credentials in URLs, connection strings and assignments, bearer tokens and access keys.
func maskCredentials(text string) string {
	text = mysqlPassword.ReplaceAllString(maskURLs(text), ":"+mask+"${1}")
	text = prefixedSecret.ReplaceAllString(text, "${1}"+mask)
	return secretAssignment.ReplaceAllStringFunc(text, maskAssignment)
}

func maskAssignment(assignment string) string {
	if fencingToken.MatchString(assignment) {
		return assignment
	}
	return assignment[:strings.Index(assignment, "=")+1] + mask
}

func maskURLs(text string) string {
	return urlsInText.ReplaceAllStringFunc(text, func(urls string) string {
		parts := strings.Split(urls, "://")
		for i, part := range parts {
			parts[i] = maskUserInfo(part)
		}
		return secretParam.ReplaceAllString(strings.Join(parts, "://"), "${1}"+mask)
	})
}

// maskUserInfo takes a URL without its scheme.
func maskUserInfo(url string) string {
	authority := url
	if end := strings.IndexAny(url, "/?#"); end >= 0 {
		authority = url[:end]
	}
	at, colon := strings.LastIndex(authority, "@"), strings.Index(authority, ":")
	if at >= 0 && (colon < 0 || colon > at) {
		return mask + url[at:]
	}
	passwordEnd := strings.LastIndex(url, "@")
	if colon < 0 || passwordEnd < 0 || (at < 0 && hostAndPort.MatchString(authority)) {
		return url
	}
	return url[:colon+1] + mask + url[passwordEnd:]
}
