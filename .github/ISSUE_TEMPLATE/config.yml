contact_links:
  - name: Security vulnerability
    url: https://example.invalid/owner/distrilock/security/advisories/new
    about: Report vulnerabilities privately.
