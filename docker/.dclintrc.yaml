# Rules of the compose linter that are disabled for the files in this directory.
rules:
  # The image is built here, and has a name that all services share.
  no-build-and-image: 0
  # Things stand in the order in which a reader needs them.
  service-keys-order: 0
  services-alphabetical-order: 0
  top-level-properties-order: 0
  require-quotes-in-ports:
    - 2
    - quoteType: double
