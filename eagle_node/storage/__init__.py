"""Blob stores behind seeders, chosen by URL; plug-ins are welcome.

``interface``    the driver interface; finds the driver for a URL scheme
``urls``         the URLs of the built-in stores
``obstore``      directories, memory, S3, Google Cloud Storage, Azure Blob Storage
``conformance``  the tests that every driver passes; for plug-ins' test suites as well
"""
